//! The CPU's model and x86-64 level, which decide where a guest can migrate.

use blixard_model::migration::HostCpu;
use procfs::{CpuInfo, Current as _};

/// The fields of /proc/cpuinfo that identify a model, on x86 and on Arm.
const MODEL_FIELDS: [&str; 5] = ["vendor_id", "cpu family", "model", "CPU implementer", "CPU part"];
/// The flags that each level of the x86-64 psABI adds, as Linux names them.
const LEVELS: [&[&str]; 4] = [
    &["lm", "sse2"],
    &["cx16", "lahf_lm", "popcnt", "pni", "sse4_1", "sse4_2", "ssse3"],
    &["avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "abm", "movbe", "xsave"],
    &["avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"],
];

/// Returns this machine's CPU, if Linux identifies it.
pub fn cpu() -> Option<HostCpu> {
    identify(&CpuInfo::current().ok()?)
}

fn identify(cpus: &CpuInfo) -> Option<HostCpu> {
    let field = |name: &str| cpus.get_field(0, name);
    let model = MODEL_FIELDS.into_iter().filter_map(field).collect::<Vec<_>>().join("/");
    let flags: Vec<_> = field("flags").unwrap_or_default().split(' ').collect();
    let levels = LEVELS.iter().take_while(|level| level.iter().all(|flag| flags.contains(flag)));
    (!model.is_empty()).then(|| HostCpu { model, level: levels.map(|_| 1).sum() })
}

#[cfg(test)]
mod tests {
    use procfs::FromRead as _;

    use super::*;

    fn parse(fields: &str) -> Option<HostCpu> {
        identify(&CpuInfo::from_read(format!("processor\t: 0\n{fields}").as_bytes()).unwrap())
    }

    #[test]
    fn the_level_is_the_highest_whose_flags_and_those_of_all_lower_ones_are_present() {
        let x86 = "vendor_id\t: GenuineIntel\ncpu family\t: 6\nmodel name\t: Xeon\nmodel\t\t: 45\n\
                   flags\t\t: lm sse2 cx16 lahf_lm popcnt pni sse4_1 sse4_2 ssse3 avx xsave\n";
        assert_eq!(parse(x86), Some(HostCpu { model: "GenuineIntel/6/45".to_owned(), level: 2 }));
        let arm = "CPU implementer\t: 0x41\nCPU part\t: 0xd0c\n";
        assert_eq!(parse(arm), Some(HostCpu { model: "0x41/0xd0c".to_owned(), level: 0 }));
        assert_eq!(parse(""), None);
    }
}
