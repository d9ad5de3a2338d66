//! Starts a VM on this host repeatedly and prints each start's latency in milliseconds, from the request to the
//! cluster until systemd reports the unit as active:
//!
//! * `ask_start blixard INSTANCE TIMES`: starts the VM with one call to this host's agent.
//! * `ask_start etcd INSTANCE TIMES ENDPOINT`: a put to that etcd member, then `systemctl start` of the same unit.
//!
//! Requires a host that runs a VM with manual failover. See `tests/measure/asked.py`.

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use blixard_host::systemd::vm_unit;
use blixard_model::types::{Failover, InstanceId};
use blixard_proto::api as proto;
use blixard_proto::state::InstanceState;
use blixard_testkit::client;
use blixard_testkit::client::Client;
use futures_util::StreamExt;
use rustix::time::{ClockId, clock_gettime};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use zbus::message::Type;
use zbus::{Connection, MatchRule, MessageStream, OwnedObjectPath};

const SOCKET: &str = "/run/blixard/api.sock";
const SYSTEMD: &str = "org.freedesktop.systemd1";
const PATH: &str = "/org/freedesktop/systemd1";
const INTERFACE: &str = "org.freedesktop.systemd1.Manager";

type AnyResult<T = ()> = Result<T, Box<dyn Error>>;

/// An open connection to the system under test.
enum Backend {
    Blixard(Client),
    Etcd(Channel),
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> AnyResult {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (mut backend, instance, times) = match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["blixard", instance, times] => {
            (Backend::Blixard(client::connect(Path::new(SOCKET)).await?), *instance, *times)
        }
        ["etcd", instance, times, endpoint] => {
            (Backend::Etcd(Endpoint::from_shared((*endpoint).to_owned())?.connect().await?), *instance, *times)
        }
        _ => return Err("usage: ask_start blixard|etcd INSTANCE TIMES [ENDPOINT]".into()),
    };
    let instance: InstanceId = instance.parse()?;
    let unit = vm_unit(&instance, Failover::Manual);
    let bus = Connection::system().await?;
    bus.call_method(Some(SYSTEMD), PATH, Some(INTERFACE), "Subscribe", &()).await?;
    for _ in 0..times.parse()? {
        backend.stop(&instance, &unit).await?;
        let mut jobs = ended_jobs(&bus, &unit).await?;
        let begun = Duration::try_from(clock_gettime(ClockId::Monotonic))?;
        backend.start(&instance, &unit).await?;
        await_start(&mut jobs).await?;
        let took = active_since(&unit)?.checked_sub(begun).ok_or("the unit has not started after the request")?;
        println!("{:.3}", took.as_secs_f64() * 1e3);
    }
    Ok(())
}

impl Backend {
    async fn start(&mut self, instance: &InstanceId, unit: &str) -> AnyResult {
        match self {
            Self::Blixard(client) => set_running(client, instance, true).await,
            Self::Etcd(channel) => {
                put(channel, &instance.to_string()).await?;
                systemctl("start", unit)
            }
        }
    }

    /// Stops the VM and waits until nothing remains that would delay the next start.
    async fn stop(&mut self, instance: &InstanceId, unit: &str) -> AnyResult {
        match self {
            Self::Blixard(client) => {
                // Until the cluster has learned of the last start, its status still reflects the previous stop.
                await_state(client, instance, InstanceState::Running).await?;
                set_running(client, instance, false).await?;
                await_state(client, instance, InstanceState::Stopped).await
            }
            Self::Etcd(_) => systemctl("stop", unit),
        }
    }
}

async fn set_running(client: &mut Client, instance: &InstanceId, running: bool) -> AnyResult {
    client.set_vm_running(proto::SetVmRunningRequest { name: instance.vm.to_string(), running }).await?;
    Ok(())
}

async fn await_state(client: &mut Client, instance: &InstanceId, state: InstanceState) -> AnyResult {
    let name = instance.to_string();
    let mut statuses = client.watch_status(proto::StatusRequest::default()).await?.into_inner();
    while let Some(status) = statuses.message().await? {
        if status.instances.iter().any(|seen| seen.name == name && seen.state() == Some(state)) {
            return Ok(());
        }
    }
    Err("the agent has exited".into())
}

/// Subscribes to the unit's completed jobs. Both variants use systemd's signal, because a status stream would keep the
/// agent busy while the unit starts.
async fn ended_jobs(bus: &Connection, unit: &str) -> AnyResult<MessageStream> {
    let rule = MatchRule::builder().msg_type(Type::Signal).sender(SYSTEMD).path(PATH).interface(INTERFACE);
    let rule = rule.member("JobRemoved").arg(2, unit).build()?.into_owned();
    Ok(MessageStream::for_match_rule(rule, bus, None).await?)
}

async fn await_start(jobs: &mut MessageStream) -> AnyResult {
    let ended = jobs.next().await.ok_or("the system bus connection was closed")??;
    let (_, _, unit, result): (u32, OwnedObjectPath, String, String) = ended.body().deserialize()?;
    if result == "done" { Ok(()) } else { Err(format!("{unit} failed to start: {result}").into()) }
}

async fn put(channel: &Channel, key: &str) -> AnyResult {
    let mut client = Grpc::new(channel.clone());
    client.ready().await?;
    let request = PutRequest { key: key.into(), value: vec![7; 256] };
    let codec = tonic_prost::ProstCodec::<PutRequest, PutResponse>::default();
    client.unary(tonic::Request::new(request), PathAndQuery::from_static("/etcdserverpb.KV/Put"), codec).await?;
    Ok(())
}

fn systemctl(subcommand: &str, unit: &str) -> AnyResult {
    let ended = Command::new("systemctl").args([subcommand, unit]).status()?;
    if ended.success() { Ok(()) } else { Err(format!("{unit} failed to {subcommand}").into()) }
}

/// Returns the monotonic time at which the unit became active.
fn active_since(unit: &str) -> AnyResult<Duration> {
    let show = ["show", "--property=ActiveEnterTimestampMonotonic", "--value", unit];
    let output = Command::new("systemctl").args(show).output()?;
    Ok(Duration::from_micros(String::from_utf8(output.stdout)?.trim().parse()?))
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}
