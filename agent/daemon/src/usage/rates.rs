//! Turns successive readings of counters into samples.

use std::collections::BTreeMap;

use blixard_model::types::InstanceId;
use blixard_model::unit::{DiskIo, HostUsage, Pressure, Usage};
use blixard_proto::api::UsageSample;

use super::history::{DETAILED, SampleSource};

/// QEMU's counters are read on a schedule of their own. Until the next reading, their last rates apply for this long.
const MAX_DISK_AGE_NS: u64 = 30_000_000_000;

/// The counters of one source, with the same meaning for the host and for an instance.
struct Reading {
    at_ns: u64,
    counters: Usage,
}

/// The previous reading of each source, and the sample that ended with it.
#[derive(Default)]
pub struct Rates(BTreeMap<SampleSource, (Reading, UsageSample)>);

impl Rates {
    /// Returns a sample that starts `at` for each source that also had a previous reading.
    pub fn next(
        &mut self,
        host: &HostUsage,
        instances: impl Iterator<Item = (InstanceId, Usage)>,
        at: u64,
    ) -> Vec<(SampleSource, UsageSample)> {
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
        let instances = running.map(|(instance, counters)| (SampleSource::Instance(instance), counters));
        let previous = std::mem::take(&mut self.0);
        let mut samples = Vec::new();
        for (source, counters) in std::iter::once((SampleSource::Host, own)).chain(instances) {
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

/// Two successive readings of one source.
struct Interval<'a> {
    before: &'a Reading,
    after: &'a Reading,
}

impl Interval<'_> {
    fn elapsed_ns(&self) -> u64 {
        self.after.at_ns.saturating_sub(self.before.at_ns)
    }

    /// Returns the growth of `counter` per second.
    fn per_second(&self, counter: fn(&Usage) -> Option<u64>) -> Option<f32> {
        rate(counter(&self.before.counters), counter(&self.after.counters), self.elapsed_ns())
    }

    /// Returns the share of the interval that was spent waiting for a resource, from 0 to 1.
    fn stalled_share(&self, stalled_us: fn(Pressure) -> Option<u64>) -> Option<f32> {
        let before = stalled_us(self.before.counters.pressure);
        let after = stalled_us(self.after.counters.pressure);
        let micros_per_second = rate(before, after, self.elapsed_ns())?;
        Some((micros_per_second / 1e6).min(1.0))
    }

    /// Like [`Self::per_second`], for a disk counter, which may have been read at a time of its own.
    fn disk_rate(&self, counter: fn(DiskIo) -> u64, last_rate: Option<f32>) -> Option<f32> {
        let before = self.before.counters.disk_io.map(counter);
        let after = self.after.counters.disk_io.map(counter);
        match (self.before.counters.disk_io_at_ns, self.after.counters.disk_io_at_ns) {
            (None, None) => rate(before, after, self.elapsed_ns()),
            // There is no newer reading, so the last rate applies until it is too old.
            (Some(from), Some(to)) if from == to => {
                let age_ns = self.after.at_ns.saturating_sub(to);
                if age_ns < MAX_DISK_AGE_NS { last_rate } else { None }
            }
            (Some(from), Some(to)) => rate(before, after, to.saturating_sub(from)),
            // The counters have different sources, so they cannot be compared.
            (None, Some(_)) | (Some(_), None) => None,
        }
    }
}

/// Returns the sample between two readings. `last` is the sample that ended with `before`.
fn sample(before: &Reading, after: &Reading, last: &UsageSample, at: u64) -> UsageSample {
    let interval = Interval { before, after };
    UsageSample {
        at,
        seconds: DETAILED.step_seconds,
        cpus: interval.per_second(|counters| counters.cpu_ns).map(|nanos| nanos / 1e9),
        memory_bytes: after.counters.memory_bytes.map(float),
        read_bytes_per_second: interval.disk_rate(|io| io.read_bytes, last.read_bytes_per_second),
        written_bytes_per_second: interval.disk_rate(|io| io.written_bytes, last.written_bytes_per_second),
        disk_operations_per_second: interval.disk_rate(|io| io.operations, last.disk_operations_per_second),
        received_bytes_per_second: interval.per_second(|counters| counters.received_bytes),
        sent_bytes_per_second: interval.per_second(|counters| counters.sent_bytes),
        cpu_pressure: interval.stalled_share(|pressure| pressure.cpu_us),
        memory_pressure: interval.stalled_share(|pressure| pressure.memory_us),
        io_pressure: interval.stalled_share(|pressure| pressure.io_us),
    }
}

#[cfg(test)]
mod tests {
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
        let (_, sample) = samples.into_iter().find(|(source, _)| *source != SampleSource::Host)?;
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
