//! The counters of a unit's cgroup. They are read from the kernel, because each would otherwise cost one call to
//! systemd per VM and scrape.

use blixard_core::unit::Usage;

use crate::fence::cgroup_root;

/// Returns the counters of the cgroup at `group`. An exited unit has an empty path and no counters.
pub fn for_cgroup(group: &str) -> Usage {
    let Some(group) = group.strip_prefix('/').map(|group| cgroup_root().join(group)) else {
        return Usage::default();
    };
    let [cpu, io] = ["cpu.stat", "io.stat"].map(|file| std::fs::read_to_string(group.join(file)).ok());
    read(cpu.as_deref().unwrap_or_default(), io.as_deref(), is_stacked)
}

/// Returns whether the block device `MAJOR:MINOR` is built on others, as with LVM, LUKS and md.
fn is_stacked(device: &str) -> bool {
    std::fs::read_dir(format!("/sys/dev/block/{device}/slaves")).is_ok_and(|mut below| below.next().is_some())
}

/// `io` has a line for each device layer, and is `None` if the controller is off. Only the lowest layer is counted.
fn read(cpu: &str, io: Option<&str>, is_stacked: impl Fn(&str) -> bool) -> Usage {
    let physical = |line: &&str| !line.split(' ').next().is_some_and(&is_stacked);
    let io = io.map(|io| io.lines().filter(physical).collect::<Vec<_>>().join("\n"));
    let io = io.as_deref();
    let micros = cpu.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse::<u64>().ok());
    let sum = |key: &str| {
        Some(
            io?.split_whitespace().filter_map(|pair| pair.strip_prefix(key)?.parse().ok()).fold(0, u64::saturating_add),
        )
    };
    Usage {
        cpu_ns: micros.map(|micros| micros.saturating_mul(1000)),
        read_bytes: sum("rbytes="),
        written_bytes: sum("wbytes="),
        ..Usage::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_traffic_of_all_physical_devices_is_added_up() {
        let io =
            "8:16 rbytes=100 wbytes=7 rios=1 wios=2 dbytes=9 dios=1\n7:0 \n8:0 rbytes=20 wbytes=0\n254:0 rbytes=20\n";
        let Usage { cpu_ns: processor_ns, read_bytes, written_bytes, .. } =
            read("usage_usec 5\nuser_usec 3\n", Some(io), |device| device == "254:0");
        assert_eq!([processor_ns, read_bytes, written_bytes], [5000, 120, 7].map(Some));
        assert_eq!([read("", None, is_stacked), for_cgroup("")], [Usage::default(); 2]);
    }
}
