//! This machine's resource usage, from kernel counters.
//!
//! Disks and links are counted in sysfs, which `procfs` does not read. Only there does it show which of them are physical.

use std::fs;
use std::path::{Path, PathBuf};

use blixard_model::unit::{DiskIo, HostUsage, Pressure};
use procfs::{CpuTime, FromReadSI as _, KernelStats, ProcResult, parse_pressure_record};

use super::{InventoryError, Meminfo, stat_disk};

/// The unit of a block device's statistics, whatever its sector size.
const SECTOR_BYTES: u64 = 512;
const STAT: &str = "/proc/stat";
const DISKS: &str = "/sys/block";
const LINKS: &str = "/sys/class/net";

/// Returns the usage of CPUs, memory, the network, and the disk that contains `data_dir`.
///
/// # Errors
/// Fails if a file in `/proc` or the disk's statistics cannot be read.
pub fn usage(data_dir: &Path) -> Result<HostUsage, InventoryError> {
    let memory = Meminfo::read()?;
    let disk = stat_disk(data_dir)?;
    let kernel = fs::read_to_string(STAT).map_err(Into::into).and_then(|text| parse_stat(&text));
    let kernel = kernel.map_err(|source| InventoryError::Read { path: STAT, source })?;
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let links = external_links(Path::new(LINKS));
    let traffic = |counter: &str| links.iter().filter_map(|link| number(&link.join("statistics").join(counter))).sum();
    Ok(HostUsage {
        at_ns: u64::try_from(now.tv_sec).unwrap_or_default() * 1_000_000_000
            + u64::try_from(now.tv_nsec).unwrap_or_default(),
        cpus: u32::try_from(kernel.cpu_time.len()).unwrap_or(u32::MAX),
        busy_ns: busy_ns(&kernel.total),
        memory_bytes: memory.total_bytes,
        free_memory_bytes: memory.available_bytes,
        disk_bytes: disk.bytes,
        free_disk_bytes: disk.free_bytes,
        received_bytes: traffic("rx_bytes"),
        sent_bytes: traffic("tx_bytes"),
        disk_io: disk_io(Path::new(DISKS)),
        pressure: pressure(|resource| fs::read_to_string(format!("/proc/pressure/{resource}")).ok()),
    })
}

/// Returns the stall times in the pressure files that `read` returns for `cpu`, `memory` and `io`.
pub(crate) fn pressure(read: impl Fn(&str) -> Option<String>) -> Pressure {
    // The first line has the time in which some task has waited.
    let total = |resource| Some(parse_pressure_record(read(resource)?.lines().next()?).ok()?.total);
    Pressure { cpu_us: total("cpu"), memory_us: total("memory"), io_us: total("io") }
}

/// Returns the IO of the disks that are backed by a device. The hidden paths to a multipath disk would count it twice.
fn disk_io(disks: &Path) -> Option<DiskIo> {
    let of_disk = |disk: &Path| {
        let is_hidden = fs::read_to_string(disk.join("hidden")).is_ok_and(|hidden| hidden.trim() == "1");
        if is_hidden || !disk.join("device").exists() {
            return None;
        }
        let stat = fs::read_to_string(disk.join("stat")).ok()?;
        let fields: Vec<u64> = stat.split_whitespace().map_while(|field| field.parse().ok()).collect();
        let [reads, _, read_sectors, _, writes, _, written_sectors, ..] = fields[..] else { return None };
        Some(DiskIo {
            read_bytes: read_sectors.saturating_mul(SECTOR_BYTES),
            written_bytes: written_sectors.saturating_mul(SECTOR_BYTES),
            operations: reads.saturating_add(writes),
        })
    };
    Some(fs::read_dir(disks).ok()?.filter_map(|entry| of_disk(&entry.ok()?.path())).sum())
}

/// Returns the links that are backed by a device, or by a link of another network namespace.
///
/// The traffic of a VLAN, a macvlan or a tunnel also passes one of those. A tunnel has the `iflink` 0.
fn external_links(links: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(links).into_iter().flatten().flatten().map(|entry| entry.path());
    all.filter(|link| {
        let peer = number(&link.join("iflink"));
        link.join("device").exists() || (peer != Some(0) && peer != number(&link.join("ifindex")) && !is_stacked(link))
    })
    .collect()
}

/// Returns whether a link is on top of another one in the same network namespace.
fn is_stacked(link: &Path) -> bool {
    fs::read_dir(link)
        .into_iter()
        .flatten()
        .flatten()
        .any(|entry| entry.file_name().to_string_lossy().starts_with("lower_"))
}

fn number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Parses `/proc/stat` up to its counts of processes. The kernel may briefly underflow those, which `procfs` rejects.
fn parse_stat(text: &str) -> ProcResult<KernelStats> {
    let times = text.split_once("procs_").map_or(text, |(times, _)| times);
    KernelStats::from_read(times.as_bytes(), procfs::current_system_info())
}

/// Returns the time that is neither idle nor iowait. That of guests is part of the user time (`proc_stat(5)`).
fn busy_ns(time: &CpuTime) -> u64 {
    let interrupted_ms: u64 = [time.irq_ms(), time.softirq_ms(), time.steal_ms()].into_iter().flatten().sum();
    (time.user_ms() + time.nice_ms() + time.system_ms() + interrupted_ms).saturating_mul(1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_visible_physical_disks_are_counted() {
        let disks = tempfile::tempdir().unwrap();
        for (name, files) in [("sda", "device"), ("sdb", "device"), ("md0", ""), ("nvme0c0n1", "device hidden")] {
            let disk = disks.path().join(name);
            fs::create_dir(&disk).unwrap();
            fs::write(disk.join("stat"), "  3 9 10 9 4 9 20 9 0 9 9\n").unwrap();
            files.split_whitespace().for_each(|file| fs::write(disk.join(file), "1\n").unwrap());
        }
        assert_eq!(disk_io(disks.path()), Some(DiskIo { read_bytes: 10_240, written_bytes: 20_480, operations: 14 }));
    }

    #[test]
    fn pressure_is_the_time_in_which_some_task_has_waited() {
        let text = "some avg10=0.00 avg60=0.10 avg300=0.00 total=42\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=7\n";
        let read = pressure(|resource| (resource == "io").then(|| text.to_owned()));
        assert_eq!(read, Pressure { io_us: Some(42), ..Pressure::default() });
    }

    #[test]
    fn busy_time_excludes_idle_and_iowait() {
        let stat = "cpu  10 1 5 900 70 2 3 4 8 0\nctxt 1\nbtime 1\nprocesses 1\nprocs_blocked 18446744073709551615\n";
        let kernel = parse_stat(stat).unwrap();
        assert_eq!(busy_ns(&kernel.total), 250_000_000);
        let usage = usage(Path::new("/")).unwrap();
        assert!(usage.cpus > 0 && usage.busy_ns > 0 && usage.free_memory_bytes < usage.memory_bytes, "{usage:?}");
    }

    #[test]
    fn a_link_whose_traffic_passes_another_is_not_counted() {
        let links = tempfile::tempdir().unwrap();
        for (name, index, peer, files) in [
            ("eth0", "2", "2", "device upper_vlan7"),
            ("vlan7", "3", "2", "lower_eth0 upper_macvtap0"),
            ("macvtap0", "4", "3", "lower_vlan7"),
            ("gre1", "5", "0", ""),
            ("tap0", "6", "6", ""),
            ("veth0", "7", "2", ""),
        ] {
            let link = links.path().join(name);
            fs::create_dir(&link).unwrap();
            fs::write(link.join("ifindex"), index).unwrap();
            fs::write(link.join("iflink"), peer).unwrap();
            files.split_whitespace().for_each(|file| fs::write(link.join(file), "").unwrap());
        }
        let mut counted = external_links(links.path());
        counted.sort();
        assert_eq!(counted, ["eth0", "veth0"].map(|name| links.path().join(name)));
    }
}
