//! Whether a unit has run out of memory, as the kernel counts it.
//!
//! systemd does not report OOM kills with cgroup v1, and with v2 it may handle the exit before the event.

use std::fs;
use std::path::Path;

use procfs::{FromRead as _, ProcessCGroups};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MemoryEvents {
    /// Whether the OOM killer has killed a process of the unit. The whole host may have run out of memory.
    pub has_oom_kill: bool,
    pub has_reached_limit: bool,
}

impl MemoryEvents {
    pub fn of_own_unit() -> Self {
        let groups = ProcessCGroups::from_file("/proc/self/cgroup");
        groups.map_or_default(|groups| Self::read(Path::new("/sys/fs/cgroup"), groups))
    }

    /// Reads the memory cgroup among `groups`.
    fn read(root: &Path, groups: ProcessCGroups) -> Self {
        let mut events = Self::default();
        for group in groups {
            let path = group.pathname.trim_start_matches('/');
            if group.controllers.is_empty() {
                let counters = root.join(path).join("memory.events");
                events.has_oom_kill |= has_counted(&counters, "oom_kill ");
                events.has_reached_limit |= has_counted(&counters, "oom ");
            } else if group.controllers == ["memory"] {
                let directory = root.join("memory").join(path);
                events.has_oom_kill |= has_counted(&directory.join("memory.oom_control"), "oom_kill ");
                events.has_reached_limit |= has_counted(&directory.join("memory.failcnt"), "");
            }
        }
        events
    }
}

/// Returns whether the number after `key` in a file is above 0.
fn has_counted(file: &Path, key: &str) -> bool {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.lines().any(|line| line.strip_prefix(key).is_some_and(|count| count != "0"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_events_are_read_from_either_cgroup_version() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("memory/a")).unwrap();
        fs::create_dir(root.path().join("a")).unwrap();

        for (limit_hits, kills) in [(0, 0), (0, 1), (2, 0), (2, 1)] {
            for (file, text) in [
                ("a/memory.events", format!("max 9\noom {limit_hits}\noom_kill {kills}\n")),
                ("memory/a/memory.oom_control", format!("oom_kill_disable 1\noom_kill {kills}\n")),
                ("memory/a/memory.failcnt", format!("{limit_hits}\n")),
            ] {
                fs::write(root.path().join(file), text).unwrap();
            }

            let expected = MemoryEvents { has_oom_kill: kills > 0, has_reached_limit: limit_hits > 0 };
            for groups in ["5:pids:/b\n4:memory:/a\n", "0::/a\n"] {
                let parsed = ProcessCGroups::from_read(groups.as_bytes()).unwrap();
                assert_eq!(MemoryEvents::read(root.path(), parsed), expected, "{groups}");
            }
        }
    }
}
