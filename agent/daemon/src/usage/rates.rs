//! Turns successive readings of counters into samples.

use std::collections::BTreeMap;

use blixard_model::types::InstanceId;
use blixard_model::unit::{HostUsage, Pressure, Usage};
use blixard_proto::api::UsageSample;

use super::history::{DETAILED, Source};

/// QEMU's counters are read on a schedule of their own. Until the next reading, their last rates apply for this long.
const MAX_DISK_AGE_NS: u64 = 30_000_000_000;

/// The counters of one source, with the same meaning for the host and for an instance.
struct Reading {
    at_ns: u64,
    counters: Usage,
}

/// The previous reading of each source, and the sample that ended with it.
#[derive(Default)]
pub struct Rates(BTreeMap<Source, (Reading, UsageSample)>);

impl Rates {
    /// Returns a sample that starts `at` for each source that also had a previous reading.
    pub fn next(
        &mut self,
        host: &HostUsage,
        instances: impl Iterator<Item = (InstanceId, Usage)>,
        at: u64,
    ) -> Vec<(Source, UsageSample)> {
        let own = Usage {
            memory_bytes: Some(host.memory_bytes.saturating_sub(host.free_memory_bytes)),
            cpu_ns: Some(host.busy_ns),
            received_bytes: Some(host.received_bytes),
            sent_bytes: Some(host.sent_bytes),
            disk_io: host.disk_io,
            pressure: host.pressure,
            ..Usage::default()
        };
        let running = instances.filter(|(_, counters)| counters.cpu_ns.is_some());
        let instances = running.map(|(instance, counters)| (Source::Instance(instance), counters));
        let previous = std::mem::take(&mut self.0);
        let mut samples = Vec::new();
        for (source, counters) in std::iter::once((Source::Host, own)).chain(instances) {
            let reading = Reading { at_ns: host.at_ns, counters };
            let sample = previous.get(&source).map(|(before, last)| sample(before, &reading, last, at));
            samples.extend(sample.map(|sample| (source.clone(), sample)));
            self.0.insert(source, (reading, sample.unwrap_or_default()));
        }
        samples
    }
}

#[expect(clippy::cast_precision_loss, reason = "samples have about seven digits")]
fn float(value: u64) -> f32 {
    value as f32
}

/// Returns the growth per second. A counter that has decreased was reset, for example by a restart.
fn rate(before: Option<u64>, after: Option<u64>, elapsed_ns: u64) -> Option<f32> {
    let growth = after?.checked_sub(before?)?;
    (elapsed_ns > 0).then(|| float(growth) / (float(elapsed_ns) / 1e9))
}

fn sample(before: &Reading, after: &Reading, last: &UsageSample, at: u64) -> UsageSample {
    let elapsed_ns = after.at_ns.saturating_sub(before.at_ns);
    let per_second =
        |counter: fn(&Usage) -> Option<u64>| rate(counter(&before.counters), counter(&after.counters), elapsed_ns);
    let share = |stalled_us: fn(Pressure) -> Option<u64>| {
        let of = |reading: &Reading| stalled_us(reading.counters.pressure);
        rate(of(before), of(after), elapsed_ns).map(|micros| (micros / 1e6).min(1.0))
    };
    let disk = |counter: fn(&Usage) -> Option<u64>, last_rate: Option<f32>| {
        match (before.counters.disk_io_at_ns, after.counters.disk_io_at_ns) {
            (None, None) => per_second(counter),
            (Some(from), Some(to)) if from == to => {
                last_rate.filter(|_| after.at_ns.saturating_sub(to) < MAX_DISK_AGE_NS)
            }
            (Some(from), Some(to)) => {
                rate(counter(&before.counters), counter(&after.counters), to.saturating_sub(from))
            }
            // The counters have different sources.
            (None, Some(_)) | (Some(_), None) => None,
        }
    };
    UsageSample {
        at,
        seconds: DETAILED.step_seconds,
        cpus: per_second(|counters| counters.cpu_ns).map(|nanos| nanos / 1e9),
        memory_bytes: after.counters.memory_bytes.map(float),
        read_bytes_per_second: disk(|counters| Some(counters.disk_io?.read_bytes), last.read_bytes_per_second),
        written_bytes_per_second: disk(|counters| Some(counters.disk_io?.written_bytes), last.written_bytes_per_second),
        disk_operations_per_second: disk(
            |counters| Some(counters.disk_io?.operations),
            last.disk_operations_per_second,
        ),
        received_bytes_per_second: per_second(|counters| counters.received_bytes),
        sent_bytes_per_second: per_second(|counters| counters.sent_bytes),
        cpu_pressure: share(|pressure| pressure.cpu_us),
        memory_pressure: share(|pressure| pressure.memory_us),
        io_pressure: share(|pressure| pressure.io_us),
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::unit::DiskIo;

    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    /// Returns the CPUs and the write rate of an instance after a reading at `second`, whose disk counter is older.
    fn step(
        rates: &mut Rates,
        second: u64,
        cpu_seconds: u64,
        disk_second: u64,
        written: u64,
    ) -> Option<[Option<f32>; 2]> {
        let counters = Usage {
            cpu_ns: Some(cpu_seconds * SECOND_NS),
            disk_io: Some(DiskIo { written_bytes: written, ..DiskIo::default() }),
            disk_io_at_ns: Some(disk_second * SECOND_NS),
            ..Usage::default()
        };
        let host = HostUsage { at_ns: second * SECOND_NS, ..HostUsage::default() };
        let samples = rates.next(&host, [("db-0".parse().unwrap(), counters)].into_iter(), 0);
        let (_, sample) = samples.into_iter().find(|(source, _)| *source != Source::Host)?;
        Some([sample.cpus, sample.written_bytes_per_second])
    }

    #[test]
    fn disk_rates_use_the_times_of_their_own_readings_and_a_restart_is_a_gap() {
        let rates = &mut Rates::default();
        assert_eq!(step(rates, 8, 0, 0, 0), None);
        assert_eq!(step(rates, 16, 4, 16, 1600), Some([Some(0.5), Some(100.0)]));
        assert_eq!(step(rates, 24, 12, 16, 1600), Some([Some(1.0), Some(100.0)]), "no newer reading yet");
        assert_eq!(step(rates, 56, 12, 16, 1600), Some([Some(0.0), None]), "QEMU has stopped responding");
        assert_eq!(step(rates, 64, 1, 60, 10), Some([None, None]));
    }
}
