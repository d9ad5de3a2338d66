use super::CheckSeverity::{Fault, Warning};
use super::*;

const NOW: u64 = 1_800_000_000_000;

fn healthy(name: &str) -> Host {
    let worker = Some(proto::Worker { kvm: true, ..proto::Worker::default() });
    let uplinks = [("eth0".to_owned(), 1500)].into();
    let facts = proto::Examination {
        asked_at: NOW + 1,
        answered_at: NOW + 9,
        version: "0.10.0".to_owned(),
        agent_level: 6,
        fence_level: 6,
        wants_watchdog: true,
        watchdogs: vec!["iTCO_wdt".to_owned()],
        kvm: true,
        bridges: vec![proto::Bridge {
            name: "br0".to_owned(),
            exists: true,
            up: true,
            mtu: 1500,
            uplinks,
            netfilter: true,
            ..proto::Bridge::default()
        }],
        network: Some(proto::HostNetwork::default()),
        relay: Some(proto::HostRelay { has_socket: true, ..<_>::default() }),
        storage: Some(proto::HostStorage::default()),
        fsync_us: vec![900, 500_000, 1000],
        disk_bytes: 1000,
        free_disk_bytes: 500,
        certificate_expires: NOW + 2 * CERTIFICATE_MS,
        lease: Some(proto::LeaseMargin { least_ms: 7000, usual_ms: 8000 }),
        ..proto::Examination::default()
    };
    Host::new(proto::Node { name: name.to_owned(), worker, ..proto::Node::default() }, facts, NOW, NOW + 10)
}

/// Returns the warnings and faults of a cluster of two healthy hosts and `gamma`.
fn failing_checks(
    gamma: Result<Host, (proto::Node, Status)>,
    volumes: Vec<proto::Volumes>,
) -> Vec<(&'static str, CheckSeverity)> {
    let mut findings = ClusterFacts::new(vec![Ok(healthy("alpha")), Ok(healthy("beta")), gamma], volumes).findings();
    findings.retain(|finding| finding.severity > CheckSeverity::Ok);
    for finding in &findings {
        assert!(finding.host == "gamma" && finding.fix.as_ref().is_some_and(|fix| !fix.is_empty()), "{finding:?}");
    }
    findings.iter().map(|finding| (finding.check, finding.severity)).collect()
}

#[test]
fn a_witness_needs_neither_a_fence_nor_kvm() {
    let mut gamma = healthy("gamma");
    gamma.facts.kvm = false;
    let cpus = Some(proto::Amount::default());
    gamma.node.worker = Some(proto::Worker { cpus, no_fence: "it is a VM".to_owned(), ..proto::Worker::default() });
    let failing = failing_checks(Ok(gamma), Vec::new());
    assert!(failing.is_empty(), "{failing:?}");
}

#[test]
fn each_flaw_is_one_finding_of_its_host_with_a_fix() {
    type Flaw = fn(&mut Host);
    let flaws: [(&str, CheckSeverity, Flaw); 38] = [
        ("clock", Warning, |host| host.clock_offset_ms = (2000, 2010)),
        ("clock", Fault, |host| host.clock_offset_ms = (-90_000, -89_990)),
        ("watchdog", Warning, |host| host.facts.wants_watchdog = false),
        ("watchdog", Warning, |host| host.facts.watchdogs = vec![SOFTDOG.to_owned()]),
        ("watchdog", Warning, |host| host.facts.watchdogs.clear()),
        ("watchdog", Warning, |host| host.node.worker.as_mut().unwrap().no_fence.push('x')),
        ("kvm", Fault, |host| host.facts.kvm = false),
        ("bridge", Fault, |host| host.facts.bridges[0].exists = false),
        ("bridge", Fault, |host| host.facts.bridges[0].up = false),
        ("bridge", Warning, |host| host.facts.bridges[0].uplinks.clear()),
        ("mtu", Fault, |host| host.facts.bridges[0].mtu = 1400),
        ("mtu", Fault, |host| _ = host.facts.bridges[0].uplinks.insert("eth0".to_owned(), 1400)),
        ("mtu", Fault, |host| _ = host.facts.bridges[0].taps.insert("vm-web-0".to_owned(), 1400)),
        ("firewall", Fault, |host| host.facts.bridges[0].forward_filters.push("ip filter".to_owned())),
        ("firewall", Warning, |host| host.facts.bridges[0].reverse_path_filters.push("ip mangle".to_owned())),
        ("firewall", Warning, |host| host.facts.network.as_mut().unwrap().ruleset_fault.push('x')),
        ("firewall", Warning, |host| host.facts.network.as_mut().unwrap().service_filters.push("ip x".to_owned())),
        ("antispoofing", Fault, |host| host.facts.network.as_mut().unwrap().unguarded_taps.push("vm".to_owned())),
        ("networks", Warning, |host| {
            host.node
                .networks
                .push(proto::Attachment { addresses: vec!["10.80.0.254/24".to_owned()], ..<_>::default() });
            host.facts.network.as_mut().unwrap().private_filters.push("ip filter".to_owned());
        }),
        ("macvtap", Warning, |host| host.facts.network.as_mut().unwrap().ipv6_macvtaps.push("vm".to_owned())),
        ("fsync", Warning, |host| host.facts.fsync_us[0] = 30_000),
        ("fsync", Fault, |host| host.facts.fsync_fault.push('x')),
        ("disk", Warning, |host| host.facts.free_disk_bytes = 50),
        ("volumes", Fault, |host| host.facts.storage.as_mut().unwrap().in_memory.push("/var/lib".to_owned())),
        ("volumes", Warning, |host| host.facts.storage.as_mut().unwrap().is_on_ephemeral_root = true),
        ("volumes", Fault, |host| {
            host.facts
                .storage
                .as_mut()
                .unwrap()
                .problems
                .push(proto::Problem { hint: "fix".to_owned(), ..<_>::default() });
        }),
        ("ports", Fault, |host| host.facts.port_faults.push("taken".to_owned())),
        ("relay", Warning, |host| host.facts.relay = Some(proto::HostRelay::default())),
        ("relay", Fault, |host| host.facts.relay = Some(proto::HostRelay { has_copies: true, ..<_>::default() })),
        ("relay", Fault, |host| host.facts.relay.as_mut().unwrap().unreached.push(proto::Verdict::default())),
        ("relay", Fault, |host| host.facts.relay.as_mut().unwrap().failing.push(proto::RelayStatus::default())),
        ("certificates", Warning, |host| host.facts.certificate_expires = NOW + 1000),
        ("certificates", Fault, |host| host.facts.web_certificate_expires = NOW),
        ("certificates", Fault, |host| host.facts.certificate_fault.push('x')),
        ("versions", Warning, |host| "0.9.0".clone_into(&mut host.facts.version)),
        ("versions", Warning, |host| host.facts.fence_level = 5),
        ("lease", Warning, |host| host.facts.lease.as_mut().unwrap().least_ms = 3000),
        ("orphans", Fault, |host| host.facts.orphans.push("web-0".to_owned())),
    ];
    assert_eq!(failing_checks(Ok(healthy("gamma")), Vec::new()), []);
    for (check, severity, flaw) in flaws {
        let mut gamma = healthy("gamma");
        flaw(&mut gamma);
        assert_eq!(failing_checks(Ok(gamma), Vec::new()), [(check, severity)]);
    }
    let volumes =
        |state: &str| proto::Volumes { node: "gamma".to_owned(), state: state.to_owned(), ..proto::Volumes::default() };
    assert_eq!(
        failing_checks(Ok(healthy("gamma")), ["used", "given-up", "standby", "superseded"].map(volumes).into()),
        [("orphans", Warning)]
    );
}

#[test]
fn volumes_without_a_backup_target_are_a_warning() {
    let check = |has_target, state: &str, backup_due| {
        let mut gamma = healthy("gamma");
        gamma.facts.storage.as_mut().unwrap().has_backup_target = has_target;
        let volumes =
            proto::Volumes { node: "gamma".to_owned(), state: state.to_owned(), backup_due, ..<_>::default() };
        failing_checks(Ok(gamma), vec![volumes])
    };
    for state in ["used", "standby"] {
        assert_eq!(check(Some(false), state, 0), [("backups", Warning)]);
        assert_eq!(check(Some(true), state, 0), []);
        assert_eq!(check(None, state, 0), []);
    }
    assert_eq!(check(Some(false), "used", NOW), []);
    assert_eq!(check(Some(false), "superseded", 0), []);
}

#[test]
fn a_slow_response_is_not_mistaken_for_clock_skew() {
    let Host { node, facts, .. } = healthy("gamma");
    assert_eq!(failing_checks(Ok(Host::new(node, facts, NOW - 5000, NOW + 10)), Vec::new()), []);
}

#[test]
fn a_host_that_is_not_examined_is_a_finding() {
    let refused = |status| failing_checks(Err((healthy("gamma").node, status)), Vec::new());
    assert_eq!(refused(Status::unavailable("silent")), [("ports", Fault)]);
    assert_eq!(refused(Status::deadline_exceeded("slow")), [("fsync", Fault)]);
}
