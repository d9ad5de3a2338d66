//! `blixard top`: the resource usage of hosts and VMs.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use blixard_model::untrusted::escape;
use blixard_proto::api as proto;
use clap::{Args, ValueEnum};
use futures_util::stream::{self, StreamExt as _};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::client::lookup::read_status;
use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::Socket;
use crate::output::stdout::{print, write_out};
use crate::output::table::{Cell, Colour, TextTable};
use crate::output::terminal::clear_screen;
use crate::output::width;
use crate::output::wrap::fold;

/// Interval between samples. CPU and network usage are averages over this interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_HOSTS: usize = 16;

#[derive(Args, Debug)]
pub struct TopArgs {
    /// Print one sample and exit; implied if standard output is not a terminal
    #[arg(long)]
    once: bool,
    /// Print one sample as JSON, in the stable format described in docs/reference/json.md
    #[arg(long)]
    json: bool,
    /// Order of the rows; all but name put the highest usage first
    #[arg(long, value_name = "KEY", default_value = "cpu")]
    sort: SortKey,
    #[command(flatten)]
    socket: Socket,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum SortKey {
    Name,
    Cpu,
    Memory,
    /// Bytes read and written
    Disk,
    /// Bytes received and sent
    Network,
}

impl SortKey {
    fn compare(self, a: &UsageRow, b: &UsageRow) -> Ordering {
        let sum = |first: Option<u64>, second: Option<u64>| first.into_iter().chain(second).reduce(u64::saturating_add);
        let disk = |row: &UsageRow| sum(row.recorded.read_bytes_per_second, row.recorded.written_bytes_per_second);
        let network = |row: &UsageRow| sum(row.received_bytes_per_second, row.sent_bytes_per_second);
        let by_memory = b.memory_bytes.cmp(&a.memory_bytes);
        let by_usage = match self {
            Self::Name => Ordering::Equal,
            Self::Cpu => b.cpus.unwrap_or(-1.0).total_cmp(&a.cpus.unwrap_or(-1.0)).then(by_memory),
            Self::Memory => by_memory,
            Self::Disk => disk(b).cmp(&disk(a)),
            Self::Network => network(b).cmp(&network(a)),
        };
        by_usage.then_with(|| a.name.cmp(&b.name))
    }
}

/// The response of each host, by name.
type Sample = BTreeMap<String, Result<proto::MeasureHostReply, String>>;

#[derive(Serialize, Default, Clone, PartialEq, Debug)]
#[serde(rename_all = "camelCase")]
struct UsageRow {
    /// The name of a host or an instance.
    name: String,
    /// The host of an instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    /// CPUs in use, which may be fractional.
    cpus: Option<f64>,
    memory_bytes: Option<u64>,
    disk_bytes: Option<u64>,
    received_bytes_per_second: Option<u64>,
    sent_bytes_per_second: Option<u64>,
    #[serde(flatten)]
    recorded: Recorded,
    /// Set only for hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    total: Option<Total>,
    /// Why usage is unavailable.
    #[serde(skip_serializing_if = "Option::is_none")]
    why: Option<String>,
}

#[derive(Serialize, Default, Clone, PartialEq, Debug)]
#[serde(rename_all = "camelCase")]
struct Total {
    cpus: u32,
    memory_bytes: u64,
    disk_bytes: u64,
    free_disk_bytes: u64,
}

/// The averages that a host has recorded last. QEMU's disk counters change too rarely for a difference between samples.
#[derive(Serialize, Default, Clone, PartialEq, Debug)]
#[serde(rename_all = "camelCase")]
struct Recorded {
    read_bytes_per_second: Option<u64>,
    written_bytes_per_second: Option<u64>,
    disk_operations_per_second: Option<u64>,
    /// The share of the time in which a task has waited for the resource, from 0 to 1.
    cpu_pressure: Option<f32>,
    memory_pressure: Option<f32>,
    io_pressure: Option<f32>,
}

impl From<&proto::UsageSample> for Recorded {
    fn from(sample: &proto::UsageSample) -> Self {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
        let whole = |rate: f32| rate.round() as u64;
        Self {
            read_bytes_per_second: sample.read_bytes_per_second.map(whole),
            written_bytes_per_second: sample.written_bytes_per_second.map(whole),
            disk_operations_per_second: sample.disk_operations_per_second.map(whole),
            cpu_pressure: sample.cpu_pressure,
            memory_pressure: sample.memory_pressure,
            io_pressure: sample.io_pressure,
        }
    }
}

pub async fn top(args: &TopArgs) -> CliResult {
    let mut client = connect(&args.socket.socket).await.map_err(CliError::Connect)?;
    let is_continuous = !args.once && !args.json && std::io::stdout().is_terminal();

    let mut before = sample(&mut client).await?;
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let now = sample(&mut client).await?;

        let (mut hosts, mut vms) = usage_between(&before, &now);
        let recorded = recorded(&client, &now).await;
        for row in hosts.iter_mut().chain(&mut vms) {
            let (host, instance) = row.node.as_ref().map_or((&row.name, ""), |host| (host, &row.name));
            let series = recorded.get(host).and_then(|all| all.iter().find(|series| series.instance == instance));
            row.recorded = series.and_then(|series| series.samples.last()).map_or_default(Recorded::from);
        }
        hosts.sort_by(|a, b| args.sort.compare(a, b));
        vms.sort_by(|a, b| args.sort.compare(a, b));

        if args.json {
            return print(&(serde_json::json!({ "hosts": hosts, "vms": vms }).to_string() + "\n"));
        }
        if !is_continuous {
            return print(&tables(&hosts, &vms, false));
        }
        if write_out(&(clear_screen() + &tables(&hosts, &vms, true)))?.is_break() {
            return Ok(ExitCode::SUCCESS);
        }
        before = now;
    }
}

/// Measures the CPU usage of the instances that use any, in thousandths of a CPU, busiest first.
pub async fn cpu_millis(client: &mut Client) -> Result<Vec<(String, u32)>, CliError> {
    let before = sample(client).await?;
    tokio::time::sleep(SAMPLE_INTERVAL).await;
    let (_, vms) = usage_between(&before, &sample(client).await?);
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the usage is small and positive")]
    let millis = |usage: UsageRow| Some((usage.name, (usage.cpus? * 1000.0) as u32));
    Ok(vms.into_iter().filter_map(millis).filter(|(_, millis)| *millis > 0).collect())
}

async fn sample(client: &mut Client) -> Result<Sample, CliError> {
    let status = read_status(client, proto::Freshness::Stale).await?;
    let mut requests = JoinSet::new();
    for node in status.nodes {
        let mut client = client.clone();
        requests.spawn(async move {
            let reply = client.measure_host(proto::MeasureHostRequest { host: node.name.clone() }).await;
            (node.name, reply.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned()))
        });
    }
    Ok(requests.join_all().await.into_iter().collect())
}

/// Returns the latest recorded usage of the hosts that have responded in `sample`.
async fn recorded(client: &Client, sample: &Sample) -> BTreeMap<String, Vec<proto::UsageSeries>> {
    let read = |host: &String| {
        let mut client = client.clone();
        let host = host.clone();
        async move {
            let range = proto::UsageRange::Now.into();
            let request = proto::ReadUsageRequest { host: host.clone(), instance: String::new(), range };
            let reply = tokio::time::timeout(SAMPLE_INTERVAL, client.read_usage(request)).await;
            (host, reply.ok().and_then(Result::ok).map_or_default(|reply| reply.into_inner().series))
        }
    };
    let hosts = sample.iter().filter(|(_, reply)| reply.is_ok()).map(|(host, _)| host);
    stream::iter(hosts).map(read).buffer_unordered(MAX_CONCURRENT_HOSTS).collect().await
}

/// Returns the usage of hosts and of instances between two samples, busiest first.
fn usage_between(before: &Sample, now: &Sample) -> (Vec<UsageRow>, Vec<UsageRow>) {
    let mut hosts = Vec::new();
    let mut vms = Vec::new();
    for (host, reply) in now {
        match reply {
            Ok(reply) => {
                let baseline = Baseline::find(before, host, reply);
                hosts.push(host_usage(host, reply, baseline));
                vms.extend(reply.instances.iter().map(|instance| instance_usage(host, instance, baseline)));
            }
            Err(why) => hosts.push(UsageRow { name: host.clone(), why: Some(why.clone()), ..UsageRow::default() }),
        }
    }

    hosts.sort_by(|a, b| SortKey::Cpu.compare(a, b));
    vms.sort_by(|a, b| SortKey::Cpu.compare(a, b));
    (hosts, vms)
}

/// A host's previous response, which is needed to turn its counters into rates.
#[derive(Clone, Copy)]
struct Baseline<'a> {
    reply: &'a proto::MeasureHostReply,
    /// The time from that response to the current one. It is never zero.
    elapsed_ns: u64,
}

impl<'a> Baseline<'a> {
    /// Returns the response of `host` in `before`, if that can be compared with its current response.
    fn find(before: &'a Sample, host: &str, current: &proto::MeasureHostReply) -> Option<Self> {
        let reply = before.get(host)?.as_ref().ok()?;
        // A reboot between the samples resets the host's clock and its counters, so they give no rates.
        if current.at_ns <= reply.at_ns {
            return None;
        }
        Some(Self { reply, elapsed_ns: current.at_ns - reply.at_ns })
    }

    /// Returns the average number of CPUs in use between two readings of CPU time.
    #[expect(clippy::cast_precision_loss, reason = "CPU usage does not need full precision")]
    fn cpus(self, before_ns: Option<u64>, now_ns: Option<u64>) -> Option<f64> {
        let used_ns = now_ns?.checked_sub(before_ns?)?;
        Some(used_ns as f64 / self.elapsed_ns as f64)
    }

    /// Returns the increase per second between two readings of a counter.
    fn per_second(self, before: Option<u64>, now: Option<u64>) -> Option<u64> {
        let increase = now?.checked_sub(before?)?;
        u64::try_from(u128::from(increase) * 1_000_000_000 / u128::from(self.elapsed_ns)).ok()
    }
}

/// Returns the usage of a host. Without a baseline, it has no rates.
fn host_usage(host: &str, now: &proto::MeasureHostReply, baseline: Option<Baseline<'_>>) -> UsageRow {
    let mut row = UsageRow {
        name: host.to_owned(),
        memory_bytes: Some(now.memory_bytes.saturating_sub(now.free_memory_bytes)),
        disk_bytes: Some(now.disk_bytes.saturating_sub(now.free_disk_bytes)),
        total: Some(Total {
            cpus: now.cpus,
            memory_bytes: now.memory_bytes,
            disk_bytes: now.disk_bytes,
            free_disk_bytes: now.free_disk_bytes,
        }),
        ..UsageRow::default()
    };

    if let Some(baseline) = baseline {
        let before = baseline.reply;
        row.cpus = baseline.cpus(Some(before.busy_ns), Some(now.busy_ns));
        row.received_bytes_per_second = baseline.per_second(Some(before.received_bytes), Some(now.received_bytes));
        row.sent_bytes_per_second = baseline.per_second(Some(before.sent_bytes), Some(now.sent_bytes));
    }
    row
}

/// Returns the usage of an instance on `host`. It has rates only if the baseline includes the instance.
fn instance_usage(host: &str, now: &proto::InstanceUse, baseline: Option<Baseline<'_>>) -> UsageRow {
    let mut row = UsageRow {
        name: now.instance.clone(),
        node: Some(host.to_owned()),
        memory_bytes: now.memory_bytes,
        disk_bytes: now.disk_bytes,
        ..UsageRow::default()
    };

    if let Some(baseline) = baseline
        && let Some(before) = baseline.reply.instances.iter().find(|before| before.instance == now.instance)
    {
        row.cpus = baseline.cpus(before.processor_ns, now.processor_ns);
        row.received_bytes_per_second = baseline.per_second(before.received_bytes, now.received_bytes);
        row.sent_bytes_per_second = baseline.per_second(before.sent_bytes, now.sent_bytes);
    }
    row
}

/// Renders the table of the hosts, why any of them has no usage, and the table of the instances.
fn tables(hosts: &[UsageRow], vms: &[UsageRow], coloured: bool) -> String {
    let mut text = usage_table(&["NODE"], hosts.iter().map(host_cells).collect(), coloured);
    for usage in hosts {
        if let Some(why) = &usage.why {
            let _ = writeln!(text, "{}", fold(&escape(&format!("{}: {why}", usage.name)), width::stdout()));
        }
    }

    text + "\n" + &usage_table(&["VM", "NODE"], vms.iter().map(instance_cells).collect(), coloured)
}

/// Renders a table that has the columns `names`, followed by those of the usage.
fn usage_table(names: &[&'static str], rows: Vec<Vec<Cell>>, coloured: bool) -> String {
    let header = [names, &["CPUS", "MEMORY", "DISK", "RECEIVED", "SENT", "READ", "WRITE", "IOPS"]].concat();
    let mut table = TextTable { header, rows };
    table.fit(width::stdout(), &["DISK"]);
    table.render(coloured)
}

/// Returns a host's row, which shows its usage next to its totals.
fn host_cells(usage: &UsageRow) -> Vec<Cell> {
    let mut row = vec![Cell::from(usage.name.as_str())];
    row.extend(match &usage.total {
        None => [Cell::new("-", Colour::Bad), "-".into(), "-".into()],
        Some(total) => [
            format!("{} of {}", decimal(usage.cpus), total.cpus).into(),
            format!("{} of {}", size(usage.memory_bytes), size(Some(total.memory_bytes))).into(),
            format!("{} of {}", size(usage.disk_bytes), size(Some(total.disk_bytes))).into(),
        ],
    });
    row.extend(rates(usage));
    row
}

/// Returns an instance's row.
fn instance_cells(usage: &UsageRow) -> Vec<Cell> {
    let host = usage.node.clone().unwrap_or_default();
    let own = [usage.name.clone(), host, decimal(usage.cpus), size(usage.memory_bytes), size(usage.disk_bytes)];
    own.into_iter().map(Cell::from).chain(rates(usage)).collect()
}

fn rates(usage: &UsageRow) -> [Cell; 5] {
    let recorded = &usage.recorded;
    [
        rate(usage.received_bytes_per_second),
        rate(usage.sent_bytes_per_second),
        rate(recorded.read_bytes_per_second),
        rate(recorded.written_bytes_per_second),
        recorded.disk_operations_per_second.map_or_else(|| "-".to_owned(), |operations| operations.to_string()),
    ]
    .map(Cell::from)
}

fn decimal(number: Option<f64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| format!("{number:.1}"))
}

fn size(bytes: Option<u64>) -> String {
    match bytes {
        None => "-".to_owned(),
        Some(bytes) if bytes < 10 << 30 => format!("{} MiB", bytes >> 20),
        Some(bytes) => format!("{} GiB", bytes >> 30),
    }
}

fn rate(bytes: Option<u64>) -> String {
    match bytes {
        None => "-".to_owned(),
        Some(bytes) if bytes < 10_000 => format!("{bytes} B/s"),
        Some(bytes) if bytes < 10_000_000 => format!("{} kB/s", bytes / 1000),
        Some(bytes) => format!("{} MB/s", bytes / 1_000_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_at(at: u64, busy: u64, received: u64) -> Sample {
        let vm = |instance: &str, processor_ns| proto::InstanceUse {
            read_bytes: None,
            written_bytes: None,
            instance: instance.to_owned(),
            memory_bytes: Some(96 << 20),
            disk_bytes: Some(5 << 20),
            processor_ns,
            received_bytes: Some(received),
            sent_bytes: None,
            ..<_>::default()
        };
        let reply = proto::MeasureHostReply {
            at_ns: at * 1_000_000_000,
            cpus: 4,
            busy_ns: busy * 1_000_000_000,
            memory_bytes: 64 << 30,
            free_memory_bytes: 60 << 30,
            instances: vec![vm("db-0", Some(0)), vm("web-0", Some(busy * 500_000_000))],
            ..proto::MeasureHostReply::default()
        };
        [("alpha".to_owned(), Ok(reply)), ("beta".to_owned(), Err("it is off".to_owned()))].into()
    }

    #[test]
    fn usage_is_the_difference_between_two_samples() {
        let (hosts, vms) = usage_between(&sample_at(100, 50, 0), &sample_at(102, 53, 40_000));
        let seen: Vec<_> = hosts.iter().chain(&vms).map(|usage| (&*usage.name, usage.cpus)).collect();
        assert_eq!(seen, [("alpha", Some(1.5)), ("beta", None), ("web-0", Some(0.75)), ("db-0", Some(0.0))]);
        let text = tables(&hosts, &vms, false);
        for words in ["1.5 of 4", "4096 MiB of 64 GiB", "it is off", "20 kB/s", "96 MiB", "5 MiB"] {
            assert!(text.contains(words), "{words}: {text}");
        }
        let (hosts, _) = usage_between(&sample_at(100, 50, 0), &sample_at(5, 1, 0));
        assert_eq!(hosts[0].cpus, None, "the host rebooted between the samples");
    }
}
