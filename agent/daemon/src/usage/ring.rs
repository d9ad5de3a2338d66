//! A file with a fixed number of slots, each with the sample of one interval.
//!
//! A sample's time determines its slot, so the file needs no header or index, and never grows. A slot that is torn or
//! outdated fails its checksum or its time, and reads as a gap.
//!
//! ```text
//!   slot:  start of the interval (u64) │ 10 readings (f32, NaN if unknown) │ CRC-32C      all little-endian
//! ```

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use blixard_proto::api::UsageSample;

const READINGS: usize = 10;
const PAYLOAD_BYTES: usize = 8 + 4 * READINGS;
const SLOT_BYTES: usize = PAYLOAD_BYTES + 4;

/// The shape of a file.
#[derive(Clone, Copy)]
pub struct Ring {
    pub step_seconds: u32,
    pub slots: u32,
}

impl Ring {
    pub fn step_ms(self) -> u64 {
        u64::from(self.step_seconds) * 1000
    }

    /// Returns the time that a full file covers.
    pub fn span_ms(self) -> u64 {
        self.step_ms() * u64::from(self.slots)
    }

    /// Returns the start of the interval that contains `at`.
    pub fn start_of(self, at: u64) -> u64 {
        at - at % self.step_ms()
    }

    fn offset_of(self, at: u64) -> u64 {
        at / self.step_ms() % u64::from(self.slots) * SLOT_BYTES as u64
    }

    pub fn write(self, path: &Path, sample: &UsageSample) -> io::Result<()> {
        let open = || File::options().write(true).create(true).truncate(false).open(path);
        let file = open().or_else(|_| fs::create_dir_all(path.parent().unwrap_or(path)).and_then(|()| open()))?;
        let mut slot = sample.at.to_le_bytes().to_vec();
        slot.extend(readings(&mut { *sample }).iter().flat_map(|reading| reading.unwrap_or(f32::NAN).to_le_bytes()));
        slot.extend(crc32c::crc32c(&slot).to_le_bytes());
        file.write_all_at(&slot, self.offset_of(sample.at))
    }

    /// Returns the samples that start within `times`, oldest first. A missing or unreadable file has none.
    pub fn read(self, path: &Path, times: Range<u64>) -> Vec<UsageSample> {
        let mut bytes = Vec::new();
        let length = u64::from(self.slots) * SLOT_BYTES as u64;
        let _ = File::open(path).and_then(|file| io::Read::read_to_end(&mut io::Read::take(file, length), &mut bytes));
        let slots = bytes.as_chunks::<SLOT_BYTES>().0.iter();
        let mut samples: Vec<_> = slots.filter_map(|slot| self.decode(slot, &times)).collect();
        samples.sort_by_key(|sample| sample.at);
        samples
    }

    fn decode(self, slot: &[u8; SLOT_BYTES], times: &Range<u64>) -> Option<UsageSample> {
        let (payload, checksum) = slot.split_last_chunk::<4>()?;
        let (at, values) = payload.split_first_chunk::<8>()?;
        let at = u64::from_le_bytes(*at);
        if !times.contains(&at) || crc32c::crc32c(payload) != u32::from_le_bytes(*checksum) {
            return None;
        }
        let mut sample = UsageSample { at, seconds: self.step_seconds, ..UsageSample::default() };
        for (reading, bytes) in readings(&mut sample).into_iter().zip(values.as_chunks::<4>().0) {
            *reading = Some(f32::from_le_bytes(*bytes)).filter(|value| value.is_finite());
        }
        Some(sample)
    }

    /// Returns the sample of this ring that starts at `at`, from shorter ones. Gaps do not count as zero.
    pub fn average(self, at: u64, parts: &[UsageSample]) -> UsageSample {
        let mut sums = [(0.0, 0.0); READINGS];
        for mut part in parts.iter().copied() {
            for ((sum, count), reading) in sums.iter_mut().zip(readings(&mut part)) {
                if let Some(value) = reading {
                    *sum += *value;
                    *count += 1.0;
                }
            }
        }
        let mut sample = UsageSample { at, seconds: self.step_seconds, ..UsageSample::default() };
        for (reading, (sum, count)) in readings(&mut sample).into_iter().zip(sums) {
            *reading = (count > 0.0).then(|| sum / count);
        }
        sample
    }
}

/// Returns the readings in their stored order.
fn readings(sample: &mut UsageSample) -> [&mut Option<f32>; READINGS] {
    [
        &mut sample.cpus,
        &mut sample.memory_bytes,
        &mut sample.read_bytes_per_second,
        &mut sample.written_bytes_per_second,
        &mut sample.disk_operations_per_second,
        &mut sample.received_bytes_per_second,
        &mut sample.sent_bytes_per_second,
        &mut sample.cpu_pressure,
        &mut sample.memory_pressure,
        &mut sample.io_pressure,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    const RING: Ring = Ring { step_seconds: 10, slots: 4 };

    fn sample(step: u8) -> UsageSample {
        let at = u64::from(step) * 10_000;
        UsageSample { at, seconds: 10, cpus: Some(step.into()), io_pressure: Some(0.5), ..UsageSample::default() }
    }

    #[test]
    fn a_file_keeps_the_latest_samples_without_growing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/web-0");
        (1..=9).for_each(|step| RING.write(&path, &sample(step)).unwrap());
        assert_eq!(RING.read(&path, 0..u64::MAX), [6, 7, 8, 9].map(sample));
        assert_eq!(RING.read(&path, 70_000..90_000), [7, 8].map(sample));
        assert_eq!(fs::metadata(&path).unwrap().len(), 4 * SLOT_BYTES as u64);
    }

    #[test]
    fn any_damaged_or_missing_byte_costs_only_its_own_slots() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web-0");
        (4..8).for_each(|step| RING.write(&path, &sample(step)).unwrap());
        let whole = fs::read(&path).unwrap();
        for place in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[place] ^= 0x40;
            fs::write(&path, damaged).unwrap();
            let mut expected = [4, 5, 6, 7].map(sample).to_vec();
            expected.remove(place / SLOT_BYTES);
            assert_eq!(RING.read(&path, 0..u64::MAX), expected);
            fs::write(&path, &whole[..place]).unwrap();
            assert_eq!(RING.read(&path, 0..u64::MAX), expected[..place / SLOT_BYTES]);
        }
    }

    #[test]
    fn the_stored_bytes_are_stable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web-0");
        RING.write(&path, &sample(4)).unwrap();
        let payload = format!("409c00000000000000008040{}0000003f", "0000c07f".repeat(8));
        assert_eq!(data_encoding::HEXLOWER.encode(&fs::read(path).unwrap()[..PAYLOAD_BYTES]), payload);
    }
}
