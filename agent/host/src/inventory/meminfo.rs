//! The figures in `/proc/meminfo`.
//!
//! `procfs` does not parse them, because it rejects the whole file for one line that it does not expect, and the host could
//! then not register. On arm64, no space follows `ShadowCallStack:` once its value has eight digits.

use super::InventoryError;

pub(super) struct Meminfo {
    pub total_bytes: u64,
    pub available_bytes: u64,
    /// The size of all pools of huge pages.
    pub huge_page_pool_mib: u64,
}

impl Meminfo {
    pub fn read() -> Result<Self, InventoryError> {
        let path = "/proc/meminfo";
        let text =
            std::fs::read_to_string(path).map_err(|error| InventoryError::Read { path, source: error.into() })?;
        Self::parse(&text).ok_or(InventoryError::Memory)
    }

    fn parse(text: &str) -> Option<Self> {
        let bytes = |name: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(name))?;
            value.strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
        };
        Some(Self {
            total_bytes: bytes("MemTotal:")?,
            available_bytes: bytes("MemAvailable:").unwrap_or(0),
            huge_page_pool_mib: bytes("Hugetlb:").unwrap_or(0) >> 20,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_total_is_required_and_other_lines_do_not_matter() {
        let memory = Meminfo::parse("MemTotal:  16 kB\nShadowCallStack:10373888 kB\nHugetlb: 2048 kB\n").unwrap();
        assert_eq!([memory.total_bytes, memory.available_bytes, memory.huge_page_pool_mib], [16384, 0, 2]);
        assert!(Meminfo::parse("MemFree: 1 kB\n").is_none());
    }
}
