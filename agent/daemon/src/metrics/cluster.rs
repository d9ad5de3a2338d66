//! Cluster-wide metrics, which only the leader exports. They mirror `blixard status`.

use blixard_proto::api::{self as proto, Amount};
use blixard_proto::problem::ProblemCode;
use blixard_proto::state::{Availability, SyncState, VolumeState};

use super::scrape::{Scrape, host_labels, instance_labels, number};

const MIB: f64 = 1_048_576.0;

#[derive(Default)]
pub struct ClusterMetrics {
    pub status: proto::StatusReply,
    pub volumes: Vec<proto::Volumes>,
    pub losses: Vec<proto::Loss>,
}

impl ClusterMetrics {
    pub fn record(&self, scrape: &mut Scrape) {
        let status = &self.status;
        scrape
            .rows(&status.cluster, |_| Vec::new())
            .add("blixard_cluster_problems", "Number of problems of severity error in the cluster status.", |_| {
                number(status.problems.len())
            })
            .add("blixard_cluster_servers", "Number of voting servers.", |cluster| number(cluster.servers))
            .add(
                "blixard_cluster_spare_servers",
                "Number of servers that can fail without loss of quorum.",
                |cluster| number(spare_servers(cluster.servers, &status.nodes)),
            )
            .add("blixard_cluster_term", "Current Raft term, which increases with each election.", |cluster| {
                number(cluster.term)
            })
            .add("blixard_cluster_feature_level", "Feature level of the cluster.", |cluster| {
                number(cluster.feature_level)
            });

        scrape.rows(&status.services, |service| vec![("vm", service.vm.clone())]).add(
            "blixard_service_ready_replicas",
            "Number of replicas that get new connections of the service.",
            |service| number(service.ready.len()),
        );

        self.record_problems(scrape);
        self.record_hosts(scrape);
        self.record_host_losses(scrape);
        self.record_vms(scrape);
        self.record_backups(scrape);
        self.record_standbys(scrape);
        self.record_current_migrations(scrape);
        self.record_last_migrations(scrape);
    }

    /// Records a sample for every code, so that a series exists before its first problem.
    fn record_problems(&self, scrape: &mut Scrape) {
        let problems = &self.status.problem_details;
        // Without a status, the problems are unknown, so a count of zero would be false.
        let codes = if self.status.cluster.is_some() { ProblemCode::ALL } else { &[] };
        scrape
            .rows(codes, |code| {
                vec![("code", code.as_str().to_owned()), ("severity", code.severity().as_str().to_owned())]
            })
            .add(
                "blixard_cluster_problems_by_code",
                "Number of errors and notices in the cluster status, by code. 0 for a code without problems.",
                |code| number(problems.iter().filter(|problem| problem.code == code.as_str()).count()),
            );
    }

    fn record_hosts(&self, scrape: &mut Scrape) {
        scrape
            .rows(&self.status.nodes, |node| host_labels(&node.name))
            .add("blixard_host_up", "Whether the host is reachable.", |node| number(node.alive))
            .add("blixard_host_open", "Whether the host is neither cordoned, drained nor being removed.", |node| {
                number(node.availability() == Some(Availability::Active) && !node.leaving)
            })
            .add(
                "blixard_host_out_of_sync",
                "Whether the host's copy of the state has diverged, or is not following the leader.",
                |node| number(node.out_of_sync),
            )
            .add("blixard_host_cpus", "Allocatable vCPUs, after overcommit.", |node| Some(number(cpus(node)?.total)))
            .add("blixard_host_max_vcpus", "CPUs before overcommit, which is the vCPU limit of one VM.", |node| {
                Some(number(node.worker.as_ref()?.cpus_before_overcommit()))
            })
            .add("blixard_host_cpus_free", "Unallocated vCPUs, after overcommit.", |node| {
                Some(number(cpus(node)?.free))
            })
            .add("blixard_host_memory_bytes", "Allocatable memory.", |node| Some(number(memory_mib(node)?.total) * MIB))
            .add("blixard_host_memory_free_bytes", "Unallocated memory.", |node| {
                Some(number(memory_mib(node)?.free) * MIB)
            });
    }

    /// Records what the loss of each host would do to the VMs.
    fn record_host_losses(&self, scrape: &mut Scrape) {
        scrape
            .rows(&self.losses, |loss| host_labels(&loss.node))
            .add(
                "blixard_host_loss_stranded_vms",
                "Estimated number of VMs that would fit on no other host if this host were lost.",
                |loss| number(loss.stranded.len()),
            )
            .add(
                "blixard_host_loss_waiting_vms",
                "Number of VMs that would wait if this host were lost, because of manual failover or no in-sync copy.",
                |loss| number(loss.waiting.len()),
            );

        let losses = self.status.survival.iter().flat_map(|survival| &survival.losses);
        let outages = losses.flat_map(|loss| loss.outages.iter().map(move |outage| (&loss.node, outage)));
        scrape
            .rows(outages, |(host, outage)| {
                [instance_labels(&outage.instance), host_labels(host), vec![("cause", outage.code.clone())]].concat()
            })
            .add(
                "blixard_vm_down_after_host_loss",
                "1 if the instance would stay down after the loss of this host. Otherwise absent.",
                |_| 1.0,
            );
    }

    fn record_standbys(&self, scrape: &mut Scrape) {
        let instances = self.status.instances.iter();
        let standbys =
            instances.flat_map(|vm| vm.standby.iter().chain(&vm.previous_standby).map(|one| (&vm.name, one)));
        scrape
            .rows(standbys, |(name, standby)| {
                [instance_labels(name), host_labels(&standby.host), vec![("purpose", standby.purpose.clone())]].concat()
            })
            .add("blixard_vm_standby_in_sync", "Whether the standby has every acknowledged write.", |(_, standby)| {
                number(standby.state() == Some(SyncState::InSync))
            })
            .add(
                "blixard_vm_standby_remaining_bytes",
                "Bytes that the running copy has yet to compare or send.",
                |(_, standby)| number(standby.progress.map_or(0, |progress| progress.remaining_bytes)),
            );
    }

    fn record_current_migrations(&self, scrape: &mut Scrape) {
        let migrations = self.status.instances.iter().filter_map(|vm| Some((&vm.name, vm.migration.as_ref()?)));
        scrape
            .rows(migrations, |(name, migration)| [instance_labels(name), host_labels(&migration.host)].concat())
            .add(
                "blixard_vm_migration_remaining_bytes",
                "Memory that the current pass of a live migration has yet to send.",
                |(_, migration)| number(migration.progress.unwrap_or_default().remaining_bytes),
            )
            .add(
                "blixard_vm_migration_throttle_ratio",
                "How much a live migration slows down the guest's CPUs, from 0 to 1.",
                |(_, migration)| number(migration.progress.unwrap_or_default().throttle_percent) / 100.0,
            );
    }

    fn record_last_migrations(&self, scrape: &mut Scrape) {
        let migrations = self.status.instances.iter().filter_map(|vm| Some((&vm.name, vm.last_migration.as_ref()?)));
        scrape
            .rows(migrations, |(name, _)| instance_labels(name))
            .add("blixard_vm_last_migration_failed", "Whether the last live migration has failed.", |(_, last)| {
                number(!last.error.is_empty())
            })
            .add(
                "blixard_vm_last_migration_pause_seconds",
                "How long the last live migration has paused the guest, if it was successful.",
                |(_, last)| Some(number(last.pause_ms?) / 1000.0),
            );
    }

    fn record_vms(&self, scrape: &mut Scrape) {
        let instances = &self.status.instances;
        scrape
            .rows(instances, |vm| {
                [instance_labels(&vm.name), host_labels(&vm.node), vec![("state", vm.state.clone())]].concat()
            })
            .add("blixard_vm_state", "State of the instance, as a label. Always 1.", |_| 1.0);

        scrape
            .rows(instances, |vm| instance_labels(&vm.name))
            .add("blixard_vm_down", "Whether the instance is down: 1 unless it is running, stopped or paused.", |vm| {
                number(vm.is_down())
            })
            .add(
                "blixard_vm_restarts_total",
                "Automatic restarts of the instance. A start on another host resets the count.",
                |vm| number(vm.restarts),
            )
            .add("blixard_vm_suspensions_total", "Suspensions of the instance after a lost lease, on any host.", |vm| {
                number(vm.suspensions)
            })
            .add("blixard_vm_fence_kills_total", "Kills of the instance after a lost lease, on any host.", |vm| {
                number(vm.fence_kills)
            })
            .add("blixard_vm_cpus", "vCPUs allocated to the instance.", |vm| number(vm.vcpus))
            .add("blixard_vm_memory_promised_bytes", "Memory allocated to the instance.", |vm| {
                number(vm.memory_mib) * MIB
            });
    }

    fn record_backups(&self, scrape: &mut Scrape) {
        let used = self.volumes.iter().filter(|volumes| volumes.state() == Some(VolumeState::Used));
        scrape
            .rows(used, |volumes| [instance_labels(&volumes.instance), host_labels(&volumes.node)].concat())
            .add("blixard_vm_backup_timestamp_seconds", "Time of the last backup.", |volumes| {
                timestamp_seconds(volumes.backed_up)
            })
            .add(
                "blixard_vm_backup_due_timestamp_seconds",
                "Time after which the next backup is overdue.",
                |volumes| timestamp_seconds(volumes.backup_due),
            );
    }
}

fn cpus(node: &proto::Node) -> Option<Amount> {
    node.worker.as_ref()?.cpus
}

fn memory_mib(node: &proto::Node) -> Option<Amount> {
    node.worker.as_ref()?.memory_mib
}

/// Converts a timestamp in milliseconds. The API uses 0 for a missing time, which gets no sample.
fn timestamp_seconds(at_ms: u64) -> Option<f64> {
    if at_ms == 0 { None } else { Some(number(at_ms) / 1e3) }
}

/// Returns the number of healthy voters beyond a majority.
fn spare_servers(voters: u32, nodes: &[proto::Node]) -> usize {
    let working = nodes.iter().filter(|node| node.alive && !node.out_of_sync && node.is_voter());
    working.count().saturating_sub(voters as usize / 2 + 1)
}

#[cfg(test)]
mod tests {
    use blixard_proto::problem::Subject;

    use super::*;

    #[test]
    fn problems_are_counted_by_code_and_the_total_counts_only_errors() {
        let mut status = proto::StatusReply { cluster: Some(proto::Cluster::default()), ..Default::default() };
        let codes = [ProblemCode::HostDead, ProblemCode::HostDead, ProblemCode::NoRedundancy];
        status.add_problems(codes.map(|code| proto::Problem::new(code, Subject::Cluster, "message", "hint")));
        let mut scrape = Scrape::default();
        ClusterMetrics { status, ..ClusterMetrics::default() }.record(&mut scrape);
        let text = scrape.encode();
        for sample in [
            "blixard_cluster_problems 2.0",
            r#"blixard_cluster_problems_by_code{code="host-dead",severity="error"} 2.0"#,
            r#"blixard_cluster_problems_by_code{code="no-redundancy",severity="notice"} 1.0"#,
            r#"blixard_cluster_problems_by_code{code="no-leader",severity="error"} 0.0"#,
        ] {
            assert!(text.lines().any(|line| line == sample), "{sample} is not in {text}");
        }
    }

    #[test]
    fn only_instances_with_a_standby_have_its_metrics() {
        let standby = proto::Standby {
            host: "b".to_owned(),
            purpose: "replica".to_owned(),
            state: "syncing".to_owned(),
            progress: Some(proto::CopyProgress { remaining_bytes: 7, total_bytes: 9 }),
            ..proto::Standby::default()
        };
        let db = proto::Instance { name: "db-0".to_owned(), standby: Some(standby), ..proto::Instance::default() };
        let status = proto::StatusReply { instances: vec![db, proto::Instance::default()], ..<_>::default() };
        let mut scrape = Scrape::default();
        ClusterMetrics { status, ..ClusterMetrics::default() }.record(&mut scrape);
        assert_eq!(
            scrape.encode().lines().filter(|line| line.starts_with("blixard_vm_standby")).collect::<Vec<_>>(),
            [
                r#"blixard_vm_standby_in_sync{vm="db",replica="0",host="b",purpose="replica"} 0.0"#,
                r#"blixard_vm_standby_remaining_bytes{vm="db",replica="0",host="b",purpose="replica"} 7.0"#,
            ]
        );
    }

    #[test]
    fn a_server_that_is_out_of_sync_is_no_spare_and_only_used_volumes_have_backups() {
        let node = |(name, role): (&str, &str)| proto::Node {
            name: name.to_owned(),
            role: role.to_owned(),
            alive: true,
            out_of_sync: name == "c",
            ..proto::Node::default()
        };
        let nodes = [("a", "leader"), ("b", "follower"), ("c", "follower"), ("d", "worker")].map(node).to_vec();
        let cluster = Some(proto::Cluster { servers: 3, ..proto::Cluster::default() });
        let volumes = ["used", "given-up"].map(|state| proto::Volumes {
            node: "a".to_owned(),
            instance: "my-db-0".to_owned(),
            state: state.to_owned(),
            backup_due: 9000,
            ..proto::Volumes::default()
        });
        let status = proto::StatusReply { cluster, nodes, ..proto::StatusReply::default() };
        let mut scrape = Scrape::default();
        ClusterMetrics { status, volumes: volumes.to_vec(), losses: Vec::new() }.record(&mut scrape);
        let text = scrape.encode();
        let lines = |name| text.lines().filter(|line| line.starts_with(name)).collect::<Vec<_>>();
        assert_eq!(lines("blixard_cluster_spare"), ["blixard_cluster_spare_servers 0.0"]);
        assert_eq!(lines("blixard_host_out")[2], r#"blixard_host_out_of_sync{host="c"} 1.0"#);
        assert_eq!(
            lines("blixard_vm_backup"),
            [r#"blixard_vm_backup_due_timestamp_seconds{vm="my-db",replica="0",host="a"} 9.0"#]
        );
    }
}
