//! The names of CPUID bits, as QEMU's `-cpu` takes them. They only explain why a migration is refused.
//!
//! QEMU reports a name only with one request for each of its hundreds of flags, which takes seconds on a busy host.

use super::wire::CpuFeatures;

const UNNAMED: &str = "-";
/// For each key of [`CpuFeatures`], the names of its bits from the lowest up.
const NAMES: &[(&str, &str)] = &[
    (
        "0x1.0:ECX",
        "pni pclmulqdq dtes64 monitor ds-cpl vmx smx est tm2 ssse3 cid - fma cx16 xtpr pdcm - pcid dca sse4.1 \
         sse4.2 x2apic movbe popcnt tsc-deadline aes xsave - avx f16c rdrand hypervisor",
    ),
    (
        "0x1.0:EDX",
        "fpu vme de pse tsc msr pae mce cx8 apic - sep mtrr pge mca cmov pat pse36 pn clflush - ds acpi mmx fxsr \
         sse sse2 ss ht tm ia64 pbe",
    ),
    ("0x6.0:EAX", "- - arat"),
    (
        "0x7.0:EBX",
        "fsgsbase tsc-adjust sgx bmi1 hle avx2 fdp-excptn-only smep bmi2 erms invpcid rtm - zero-fcs-fds mpx - \
         avx512f avx512dq rdseed adx smap avx512ifma pcommit clflushopt clwb intel-pt avx512pf avx512er avx512cd \
         sha-ni avx512bw avx512vl",
    ),
    (
        "0x7.0:ECX",
        "- avx512vbmi umip pku - waitpkg avx512vbmi2 - gfni vaes vpclmulqdq avx512vnni avx512bitalg - \
         avx512-vpopcntdq - la57 - - - - - rdpid - bus-lock-detect cldemote - movdiri movdir64b - sgxlc pks",
    ),
    (
        "0x7.0:EDX",
        "- - avx512-4vnniw avx512-4fmaps fsrm - - - avx512-vp2intersect - md-clear - - - serialize - tsx-ldtrk - \
         - arch-lbr - - amx-bf16 avx512-fp16 amx-tile amx-int8 spec-ctrl stibp flush-l1d arch-capabilities \
         core-capability ssbd",
    ),
    (
        "0x7.1:EAX",
        "sha512 sm3 sm4 - avx-vnni avx512-bf16 - cmpccxadd - - fzrm fsrs fsrc - - - - fred lkgs wrmsrns - \
         amx-fp16 - avx-ifma - - lam",
    ),
    (
        "0x7.1:EDX",
        "- - - - avx-vnni-int8 avx-ne-convert - - amx-complex - avx-vnni-int16 - - - prefetchiti - - - - avx10",
    ),
    ("0x7.2:EDX", "intel-psfd ipred-ctrl rrsba-ctrl ddpd-u bhi-ctrl mcdt-no"),
    ("0xd.1:EAX", "xsaveopt xsavec xgetbv1 xsaves xfd"),
    (
        "0x80000001.0:ECX",
        "lahf-lm cmp-legacy svm extapic cr8legacy abm sse4a misalignsse 3dnowprefetch osvw ibs xop skinit wdt - \
         lwp fma4 tce - nodeid-msr - tbm topoext perfctr-core perfctr-nb",
    ),
    (
        "0x80000001.0:EDX",
        "- - - - - - - - - - - syscall - - - - - - - - nx - mmxext - - fxsr-opt pdpe1gb rdtscp - lm 3dnowext \
         3dnow",
    ),
    ("0x80000007.0:EBX", "overflow-recov succor"),
    ("0x80000007.0:EDX", "- - - - - - - - invtsc"),
    (
        "0x80000008.0:EBX",
        "clzero - xsaveerptr - - - - - - wbnoinvd - - ibpb - ibrs amd-stibp - stibp-always-on - - - - - - \
         amd-ssbd virt-ssbd amd-no-ssb - amd-psfd",
    ),
    (
        "0x8000000a.0:EDX",
        "npt lbrv svm-lock nrip-save tsc-scale vmcb-clean flushbyasid decodeassists - - pause-filter - \
         pfthreshold avic - v-vmsave-vmload vgif - - - - - - - - vnmi - - svme-addr-chk",
    ),
    (
        "0x80000021.0:EAX",
        "no-nested-data-bp - lfence-always-serializing - - - null-sel-clr-base - auto-ibrs - - - - - - - - - - - \
         - - - - eraps - - sbpb ibpb-brtype srso-no srso-user-kernel-no",
    ),
    ("0x80000022.0:EAX", "perfmon-v2"),
];

/// Returns the names of the flags that the `source` has and the `target` lacks, as far as they are known.
pub fn missing<'a>(source: &'a CpuFeatures, target: &'a CpuFeatures) -> impl Iterator<Item = &'static str> + 'a {
    NAMES.iter().flat_map(|(word, names)| {
        let bits = source.get(*word).unwrap_or(&0) & !target.get(*word).unwrap_or(&0);
        let lacking = names.split(' ').enumerate().filter(move |(bit, name)| bits >> bit & 1 == 1 && *name != UNNAMED);
        lacking.map(|(_, name)| name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_bits_that_the_target_lacks_are_named() {
        let words = |words: &[(&str, u64)]| words.iter().map(|(word, bits)| ((*word).to_owned(), *bits)).collect();
        // Bit 11 and the last word have no name. The target lacks the whole second word.
        let source = words(&[("0x1.0:ECX", 1 << 11 | 1 << 17 | 1 << 25), ("0x7.0:EBX", 1 << 31), ("0xd.0:EAX", 1)]);
        let target = words(&[("0x1.0:ECX", 1 << 25 | 1 << 28)]);
        assert_eq!(missing(&source, &target).collect::<Vec<_>>(), ["pcid", "avx512vl"]);
    }
}
