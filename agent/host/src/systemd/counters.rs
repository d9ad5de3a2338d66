//! The counters of an instance. Those of its cgroup are read from the kernel, because each would otherwise cost one call
//! to systemd per VM and sample.

use std::fs;
use std::path::Path;

use blixard_model::types::InstanceId;
use blixard_model::unit::{DiskIo, Usage, VmUnit};

use crate::fence::{cgroup_root, unit_groups};
use crate::guest::network;
use crate::guest_monitor::guest_io::IoRecord;
use crate::inventory::pressure;
use crate::run_dir::RunDir;

/// The memory controller's own tree in the hybrid hierarchy.
const HYBRID_MEMORY_ROOT: &str = "/sys/fs/cgroup/memory";

/// Returns the usage of an instance, apart from its disk space. Nothing here waits for a disk with volumes.
pub fn of(run_dir: &RunDir, vm: &VmUnit) -> Usage {
    let (received_bytes, sent_bytes) = network::traffic(vm);
    let mut usage = Usage { received_bytes, sent_bytes, ..of_cgroup(&vm.instance) };
    // The cgroup is not charged for the IO of some file systems, such as ZFS and NFS.
    if let Some(record) = IoRecord::read(run_dir, &vm.instance) {
        usage.disk_io = Some(record.counters);
        usage.disk_io_at_ns = Some(record.at_ns);
    }
    usage
}

/// A unit that has exited has no cgroup.
fn of_cgroup(instance: &InstanceId) -> Usage {
    let groups = unit_groups(&cgroup_root(), instance).into_iter();
    let mut groups = groups.zip(unit_groups(Path::new(HYBRID_MEMORY_ROOT), instance));
    let Some((group, memory_group)) = groups.find(|(group, _)| group.exists()) else { return Usage::default() };
    let read = |file: &str| fs::read_to_string(group.join(file)).ok();
    let memory = read("memory.current").or_else(|| fs::read_to_string(memory_group.join("memory.usage_in_bytes")).ok());
    Usage {
        memory_bytes: memory.and_then(|bytes| bytes.trim().parse().ok()),
        cpu_ns: read("cpu.stat").and_then(|stat| cpu_ns(&stat)),
        disk_io: read("io.stat").map(|stat| disk_io(&stat, is_stacked)),
        pressure: pressure(|resource| read(&format!("{resource}.pressure"))),
        ..Usage::default()
    }
}

/// Returns whether the block device `MAJOR:MINOR` is built on others, as with LVM, LUKS and md.
fn is_stacked(device: &str) -> bool {
    fs::read_dir(format!("/sys/dev/block/{device}/slaves")).is_ok_and(|mut below| below.next().is_some())
}

fn cpu_ns(stat: &str) -> Option<u64> {
    let micros: u64 = stat.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok())?;
    Some(micros.saturating_mul(1000))
}

/// `stat` has a line for each device layer. Only the lowest layer is counted.
fn disk_io(stat: &str, is_stacked: impl Fn(&str) -> bool) -> DiskIo {
    let of_device = |line: &str| {
        let value = |key: &str| {
            line.split_whitespace().find_map(|pair| pair.strip_prefix(key)?.parse::<u64>().ok()).unwrap_or_default()
        };
        DiskIo {
            read_bytes: value("rbytes="),
            written_bytes: value("wbytes="),
            operations: value("rios=").saturating_add(value("wios=")),
        }
    };
    stat.lines().filter(|line| !line.split(' ').next().is_some_and(&is_stacked)).map(of_device).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_traffic_of_all_physical_devices_is_added_up() {
        let stat =
            "8:16 rbytes=100 wbytes=7 rios=1 wios=2 dbytes=9 dios=1\n7:0 \n8:0 rbytes=20 wbytes=0\n254:0 rbytes=20\n";
        let expected = DiskIo { read_bytes: 120, written_bytes: 7, operations: 3 };
        assert_eq!(disk_io(stat, |device| device == "254:0"), expected);
        assert_eq!(cpu_ns("usage_usec 5\nuser_usec 3\n"), Some(5000));
        assert_eq!(of_cgroup(&"absent-0".parse().unwrap()), Usage::default());
    }
}
