mod mutated;

use super::*;
use crate::types::{Failover, Hypervisor, Priority, RestartPolicy};

const GOOD: &str = r#"{ "version": 1, "vms": { "web": {
    "runners": ["/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web-0", "/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web-1"],
    "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 96 } } }"#;

fn manifest(vms: &[(&str, VmSpec)]) -> Manifest {
    Manifest::new(vms.iter().map(|(name, spec)| (name.parse().unwrap(), spec.clone())).collect()).unwrap()
}

pub(super) fn vm(name: &str, replicas: usize) -> VmSpec {
    let runner = |replica| format!("/nix/store/{}-{name}-{replica}", "a".repeat(32)).parse().unwrap();
    VmSpec::new((0..replicas).map(runner).collect(), "x86_64-linux", Hypervisor::Qemu, 1, 896)
}

fn refusal(json: &str) -> String {
    Manifest::parse(json.as_bytes()).expect_err(json).to_string()
}

#[test]
fn omitted_fields_have_their_documented_defaults() {
    let manifest = Manifest::parse(GOOD.as_bytes()).unwrap();
    let spec = &manifest.vms[&"web".parse().unwrap()];
    assert_eq!(spec.request(Level::OLDEST), Resources { cpus: 1, memory_mib: 96 + 128, disk_mib: 0 });
    assert!(spec.kvm && !spec.notifies && spec.restart == RestartPolicy::Always);
    assert_eq!((spec.failover, spec.priority), (Failover::Automatic, Priority::try_from(500).unwrap()));
    assert_eq!(spec.max_unavailable(), 1);
    assert_eq!(manifest.instances().map(|id| id.to_string()).collect::<Vec<_>>(), ["web-0", "web-1"]);
}

#[test]
fn an_error_names_the_json_path() {
    for (from, to, path) in [
        ("\"vcpus\": 1", "\"vcpu\": 1", "vms.web.vcpu"),
        ("\"vcpus\": 1", "\"vcpus\": \"1\"", "vms.web.vcpus"),
        ("\"vcpus\": 1", "\"vcpus\": -1", "vms.web.vcpus"),
        ("\"vcpus\": 1", "\"vcpus\": 0", "vms.web.vcpus"),
        ("\"memoryMiB\": 96", "\"memoryMiB\": 0", "vms.web.memoryMiB"),
        ("\"memoryMiB\": 96", "\"memoryMiB\": 18446744073709551615", "vms.web.memoryMiB"),
        ("\"memoryMiB\": 96", "\"memoryMiB\": 12297829382473034410", "vms.web.runners[1]"),
        ("\"memoryMiB\": 96", "\"memoryMiB\": 96, \"memoryMiB\": 97", "vms.web"),
        ("\"hypervisor\": \"qemu\"", "\"hypervisor\": \"xen\"", "vms.web.hypervisor"),
        ("\"vcpus\": 1", "\"vcpus\": 1, \"failover\": \"never\"", "vms.web.failover"),
        ("\"vcpus\": 1", "\"vcpus\": 1, \"priority\": 1001", "vms.web.priority"),
        ("\"vcpus\": 1", "\"vcpus\": 1, \"minAvailable\": 2", "vms.web.minAvailable"),
        ("\"vcpus\": 1", "\"vcpus\": 1, \"minAvailable\": -1", "vms.web.minAvailable"),
        ("x86_64-linux", "x86_64-darwin", "vms.web.system"),
        ("aaaa-web-0", "aaaa-web-0.drv", "vms.web.runners[0]"),
        ("/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web-1", "/tmp/web", "vms.web.runners[1]"),
        ("aaaa-web-1", "aaaa-web-0", "vms.web.runners[1]"),
        ("\"web\"", "\"../x\"", "vms"),
        ("\"web\"", "\"\"", "vms"),
        ("\"web\"", "\"wéb\"", "vms"),
        ("\"version\": 1,", "", "version"),
        ("\"version\": 1", "\"version\": 1, \"vm\": {}", "vm"),
    ] {
        let error = refusal(&GOOD.replace(from, to));
        assert!(error.contains(path), "{to}: {error}");
    }
    let long = refusal(&GOOD.replace("\"web\"", &format!("\"{}\"", "w".repeat(300))));
    assert!(long.contains("DNS label"), "{long}");
}

#[test]
fn an_unknown_field_gets_an_upgrade_hint() {
    let error = refusal(&GOOD.replace("\"vcpus\": 1", "\"vcpus\": 1, \"colour\": \"red\""));
    assert!(error.contains("vms.web.colour") && error.contains("upgrade this agent"), "{error}");
}

#[test]
fn a_vm_that_is_named_twice_is_refused() {
    let twice = GOOD.replace(
        "\"vms\": {",
        "\"vms\": { \"web\": {\"runners\": [\"/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-x\"],
        \"system\": \"x86_64-linux\", \"hypervisor\": \"qemu\", \"vcpus\": 1, \"memoryMiB\": 96},",
    );
    let error = refusal(&twice);
    assert!(error.contains("duplicate key web"), "{error}");
}

#[test]
fn a_version_mismatch_is_reported_before_other_errors() {
    let error = refusal(r#"{ "version": 2, "machines": [] }"#);
    assert!(error.contains("version 2") && error.contains("upgrade"), "{error}");
}

#[test]
fn a_file_that_is_too_large_is_not_even_parsed() {
    let error = Manifest::parse(&vec![b'['; MAX_BYTES + 1]).unwrap_err();
    assert!(matches!(error, ManifestError::TooLarge { .. }));
}

#[test]
fn deep_nesting_and_garbage_are_refused() {
    for json in ["", "null", "[", "{}", &"[".repeat(100_000), "\u{0}", "{\"version\":1,\"vms\":{}} x"] {
        refusal(json);
    }
}

#[test]
fn the_hash_is_of_the_content_not_of_the_file() {
    let manifest = Manifest::parse(GOOD.as_bytes()).unwrap();
    let compact = serde_json::to_vec(&manifest).unwrap();
    assert_eq!(Manifest::parse(&compact).unwrap().hash(), manifest.hash());
    let other = Manifest::parse(GOOD.replace("96", "97").as_bytes()).unwrap();
    assert_ne!(other.hash(), manifest.hash());
}

#[test]
fn differences_have_one_line_per_vm() {
    let before = manifest(&[("web", vm("web", 2)), ("db", vm("db", 1)), ("old", vm("old", 1))]);
    let after = manifest(&[("web", VmSpec { vcpus: 2, ..vm("web", 1) }), ("db", vm("db", 1)), ("new", vm("new", 1))]);
    let lines: Vec<_> = differences(&before.vms, &after.vms).map(|line| line.to_string()).collect();
    assert_eq!(lines, ["add new", "remove old", "change web: replicas 2 → 1, vCPUs 1 → 2"]);
    assert_eq!(differences(&before.vms, &before.vms).count(), 0);
    let spec = VmSpec { failover: Failover::Manual, priority: Priority::MAX, min_available: Some(0), ..vm("web", 2) };
    let after = manifest(&[("web", spec), ("db", vm("db", 1)), ("old", vm("old", 1))]);
    let lines: Vec<_> = differences(&before.vms, &after.vms).map(|line| line.to_string()).collect();
    assert_eq!(lines, ["change web: failover automatic → manual, priority 500 → 1000, minimum available 1 → 0"]);
}

proptest::proptest! {
    #[test]
    fn a_manifest_round_trips(vcpus in 1..64_u32, memory in 1..1_000_000_u64, replicas in 1..5_usize) {
        let spec = VmSpec { vcpus, memory_mib: memory, ..vm("web", replicas) };
        let manifest = Manifest::new([("web".parse().unwrap(), spec)].into()).unwrap();
        let json = serde_json::to_vec(&manifest).unwrap();
        proptest::prop_assert_eq!(Manifest::parse(&json).unwrap(), manifest);
    }
}

#[test]
fn page_tables_and_hotplug_memory_count_from_level_2() {
    let kvm = VmSpec::new(Vec::new(), "x86_64-linux", Hypervisor::Firecracker, 1, 20 << 10);
    let [old, new] = [Level::OLDEST, Level(2)].map(|by| kvm.request(by).memory_mib);
    assert_eq!((old, new), ((20 << 10) + 32, (20 << 10) + 32 + 80));
    let emulated = VmSpec { kvm: false, ..kvm.clone() };
    assert_eq!(emulated.request(Level(2)).memory_mib, old + 40);
    let growing = VmSpec { hotplug_mib: 20 << 10, ..kvm };
    assert_eq!(growing.request(Level::OLDEST).memory_mib, old);
    assert_eq!(growing.request(Level(2)).memory_mib, 2 * ((20 << 10) + 80) + 32);
}

#[test]
fn minimal_json_omits_defaults_and_loses_nothing() {
    let spec = VmSpec { probation_seconds: Some(0), ..vm("web", 1) };
    let json = spec.to_minimal_json();
    assert_eq!(VmSpec::parse(&json).unwrap(), spec);
    assert!(!String::from_utf8(json).unwrap().contains("sharesStore"));
}
