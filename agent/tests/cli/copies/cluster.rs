//! An in-process cluster in which the test plays the relays: it reads their orders and writes their statuses.

use std::process::{Child, Stdio};

use blixard_host::relay::{OrdersFile, ReplicationStatus};
use blixard_host::run_dir::{self, RunDir};
use blixard_model::command::VolumeDirectory;
use blixard_model::replication::{CopyReport, CopyState, PrimaryOrder, ReplicationOrder};
use blixard_model::types::{Attempt, InstanceId};
use blixard_proto::api as proto;
use blixard_testkit::agents::{Agent, Host, manifest, wait_for};
use serde_json::Value;

use crate::{blixard, decode_output, write};

pub const ALPHA: usize = 0;
pub const BETA: usize = 1;
pub const GAMMA: usize = 2;

/// Three hosts. The volumes of `db` start on alpha, and only beta can run it too.
pub struct Cluster {
    pub hosts: [Host; 3],
    agents: [Option<Agent>; 3],
    /// The host on which commands run.
    pub here: usize,
}

pub fn db() -> InstanceId {
    "db-0".parse().unwrap()
}

/// Waits for a command, and returns its exit status and all its output.
pub async fn finish(mut child: Child) -> Output {
    wait_for("the command to exit", async || child.try_wait().unwrap().ok_or_else(String::new)).await;
    let (code, out, err) = decode_output(&child.wait_with_output().unwrap());
    Output { code, text: out + &err }
}

#[track_caller]
pub fn assert_says(Output { code, text }: &Output, expected: i32, parts: &[&str]) {
    let unwrapped = text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(*code == expected && parts.iter().all(|part| unwrapped.contains(part)), "{parts:?}: {code}: {text}");
}

impl Cluster {
    pub async fn start(replicas: u8) -> Self {
        Self::of(Host::uninitialised(["alpha", "beta", "gamma"]), replicas).await
    }

    pub async fn of(mut hosts: [Host; 3], replicas: u8) -> Self {
        hosts[GAMMA].zone = "b";
        hosts[ALPHA].units.state().directories = vec![VolumeDirectory { name: db().to_string(), ..<_>::default() }];
        let cluster = Self { agents: hosts.each_ref().map(|host| Some(host.start())), hosts, here: GAMMA };
        // The cluster is also healthy before its last host has joined.
        let servers = cluster.hosts.iter().filter(|host| host.role != "worker").count();
        cluster.until("status --json", &format!(r#""servers":{servers},"#)).await;
        cluster.hosts[GAMMA].api().wait_until_healthy().await;
        cluster.until("volume ls", "db-0 alpha kept").await;
        let fields =
            format!(r#", "diskMiB": 8, "requires": {{ "zone": "a" }}, "volumes": {{ "replicas": {replicas} }}"#);
        let file = write(cluster.hosts[GAMMA].dir.path(), "applied.json", manifest(&[("db", &fields)]));
        assert_says(&cluster.run(&format!("apply {file}")).await, 0, &[]);
        cluster.until("vm ls", "db-0 running alpha").await;
        cluster
    }

    pub async fn stop(&mut self, host: usize) {
        self.agents[host].take().unwrap().stop().await;
    }

    pub fn spawn(&self, line: &str) -> Child {
        let mut command = blixard();
        command.args(line.split(' ')).arg("--socket").arg(self.run_dir(self.here).path().join("api.sock"));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    pub async fn run(&self, line: &str) -> Output {
        finish(self.spawn(line)).await
    }

    /// Repeats a command until its output has `part`, whichever way it is wrapped.
    pub async fn until(&self, line: &str, part: &str) -> Output {
        wait_for(part, async || {
            let Output { code, text } = self.run(line).await;
            let has_part = text.split_whitespace().collect::<Vec<_>>().join(" ").contains(part);
            if has_part { Ok(Output { code, text }) } else { Err(text) }
        })
        .await
    }

    pub async fn standby(&self) -> Value {
        serde_json::from_str::<Value>(&self.run("status --json").await.text).unwrap()["vms"][0]["standby"].take()
    }

    pub async fn wait_until_lost(&self) {
        let is_lost = |status: &proto::StatusReply| status.nodes.iter().any(|node| !node.alive);
        self.hosts[self.here].api().wait_for_status("a lost host", is_lost).await;
    }

    pub fn run_dir(&self, host: usize) -> RunDir {
        RunDir::new(self.hosts[host].dir.path().join("run"))
    }

    /// Waits for an order that `select` accepts.
    pub async fn order<T>(&self, host: usize, select: impl Fn(Option<ReplicationOrder>) -> Option<T>) -> T {
        wait_for("an order", async || {
            let file = run_dir::read::<OrdersFile>(&self.run_dir(host).relay_orders()).unwrap();
            let order = file.and_then(|mut file| file.orders.remove(&db()));
            select(order.clone()).ok_or_else(|| format!("{order:?}"))
        })
        .await
    }

    pub async fn primary_order(&self, host: usize, copy: CopyState) -> PrimaryOrder {
        self.order(host, |order| match order {
            Some(ReplicationOrder::Primary(order)) if order.copy == copy => Some(order),
            _ => None,
        })
        .await
    }

    pub fn set_status(&self, host: usize, status: &ReplicationStatus) {
        run_dir::write(&self.run_dir(host).relay_status(&db()), status).unwrap();
    }

    pub fn report(&self, host: usize, attempt: Attempt, report: CopyReport) {
        self.set_status(host, &ReplicationStatus { report: Some((attempt, report)), ..ReplicationStatus::default() });
    }

    /// Reports the copy of the volumes on `host` as in sync.
    pub async fn sync(&self, host: usize) {
        self.report(host, self.primary_order(host, CopyState::OutOfSync).await.attempt, CopyReport::InSync);
    }

    /// Seals the copy on `host` once the instance has stopped, and returns when the host is to install it.
    pub async fn seal(&self, host: usize) -> Attempt {
        let sealed = self.order(host, |order| match order {
            Some(ReplicationOrder::Standby(order)) if order.is_stopped && order.copy != CopyState::OutOfSync => {
                Some(order.attempt)
            }
            _ => None,
        });
        let sealed = sealed.await;
        self.report(host, sealed, CopyReport::Sealed);
        self.order(host, |order| matches!(order?, ReplicationOrder::Install { .. }).then_some(sealed)).await
    }

    pub async fn take_over(&self, host: usize) {
        self.report(host, self.seal(host).await, CopyReport::Installed);
    }
}

/// The exit status of a command, and all that it has printed.
#[derive(Debug)]
pub struct Output {
    pub code: i32,
    pub text: String,
}
