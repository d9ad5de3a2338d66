//! The current and the recorded resource usage of this host and its instances.

use blixard_cluster::server::now;
use blixard_model::types::InstanceId;
use blixard_model::unit::{Pressure, Usage};
use blixard_proto::api as proto;
use futures_util::future::join_all;
use tonic::Status;

use crate::api::middleware::scope::VmScope;
use crate::api::{ApiService, in_background, parse};
use crate::usage::{SampleSource, running_units};

impl ApiService {
    /// Returns the counters of this host and its instances.
    pub(crate) async fn host_usage(&self) -> Result<proto::MeasureHostReply, Status> {
        let scope = VmScope::current();
        let mut units = self.read(|state, raft_status| running_units(state, raft_status.node))?;
        units.retain(|unit| scope.has_vm(unit.instance.vm.as_str()));
        let instances = self.instances()?;
        let names: Vec<_> = units.iter().map(|unit| unit.instance.to_string()).collect();
        let usages = join_all(units.into_iter().map(|unit| instances.measure(unit))).await;
        // An instance that has disappeared meanwhile reports no usage.
        let uses = names.into_iter().zip(usages).map(|(name, usage)| instance_use(name, &usage.unwrap_or_default()));
        let host = instances.host_usage().await.map_err(Status::unavailable)?;
        Ok(proto::MeasureHostReply {
            at_ns: host.at_ns,
            cpus: host.cpus,
            busy_ns: host.busy_ns,
            memory_bytes: host.memory_bytes,
            free_memory_bytes: host.free_memory_bytes,
            disk_bytes: host.disk_bytes,
            free_disk_bytes: host.free_disk_bytes,
            received_bytes: host.received_bytes,
            sent_bytes: host.sent_bytes,
            instances: uses.collect(),
            read_bytes: host.disk_io.map(|io| io.read_bytes),
            written_bytes: host.disk_io.map(|io| io.written_bytes),
            disk_operations: host.disk_io.map(|io| io.operations),
            pressure: Some(pressure(host.pressure)),
        })
    }

    pub(crate) async fn recorded_usage(
        &self,
        request: proto::ReadUsageRequest,
    ) -> Result<proto::ReadUsageReply, Status> {
        let range = request.range();
        let scope = VmScope::current();

        let mut sources = vec![SampleSource::Host];
        if !request.instance.is_empty() {
            let instance: InstanceId = parse(&request.instance)?;
            scope.require_vm(instance.vm.as_str())?;
            sources = vec![SampleSource::Instance(instance)];
        } else if range == proto::UsageRange::Now {
            self.read(|state, raft_status| {
                let here = state.placed_on(raft_status.node).filter(|id| scope.has_vm(id.vm.as_str()));
                sources.extend(here.cloned().map(SampleSource::Instance));
            })?;
        }

        let history = self.instances()?.usage_history();
        in_background(move || {
            let series = sources.iter().map(|source| proto::UsageSeries {
                instance: source.instance_name(),
                samples: history.read(source, range, now().0),
            });
            Ok(proto::ReadUsageReply { series: series.collect() })
        })
        .await
    }
}

fn instance_use(instance: String, usage: &Usage) -> proto::InstanceUse {
    proto::InstanceUse {
        instance,
        memory_bytes: usage.memory_bytes,
        processor_ns: usage.cpu_ns,
        received_bytes: usage.received_bytes,
        sent_bytes: usage.sent_bytes,
        disk_bytes: usage.disk_bytes,
        read_bytes: usage.disk_io.map(|io| io.read_bytes),
        written_bytes: usage.disk_io.map(|io| io.written_bytes),
        disk_operations: usage.disk_io.map(|io| io.operations),
        disk_at_ns: usage.disk_io_at_ns,
        pressure: Some(pressure(usage.pressure)),
    }
}

fn pressure(Pressure { cpu_us, memory_us, io_us }: Pressure) -> proto::Pressure {
    proto::Pressure { cpu_us, memory_us, io_us }
}
