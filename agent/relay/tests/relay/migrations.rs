//! Live migrations of a guest without volumes. The test takes the place of the agents and the cluster.

use std::fs;
use std::num::{NonZeroU16, NonZeroU32};
use std::time::{Duration, Instant};

use blixard_cluster::pki::{Authority, generate_cluster_id};
use blixard_host::guest::saved_files;
use blixard_host::migration::{MigrationHold, MigrationStatus, held_for, statuses};
use blixard_host::runner::Runner;
use blixard_host::runner::script::boot_files::BootFiles;
use blixard_host::{relay, run_dir};
use blixard_model::manifest::MigrationPolicy;
use blixard_model::migration::{MigrationFailure, MigrationOrder, MigrationReport, MigrationStep};
use blixard_model::types::{Attempt, NodeId, StorePath};
use blixard_model::unit::IncomingGuest;
use serde_json::json;

use crate::cluster::TIMEOUT;
use crate::host::Host;
use crate::monitor::Ending;
use crate::network::Network;
use crate::{MIB, instance, pattern};

const ATTEMPT: Attempt = Attempt(7);
const SOURCE: NodeId = NodeId(1);
const TARGET: NodeId = NodeId(2);

fn runner(name: &str) -> StorePath {
    format!("/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-{name}").parse().unwrap()
}

impl Host {
    fn order_step(&mut self, step: MigrationStep) {
        self.write_orders(None, Some(MigrationOrder { attempt: ATTEMPT, copy: None, step }));
    }

    fn state(&self) -> &'static str {
        self.guest.qemu.machine().state
    }

    fn is_held(&self) -> bool {
        held_for(&self.run_dir, &instance()).is_some()
    }

    fn report(&self) -> Option<MigrationReport> {
        Some(statuses(&self.run_dir).remove(&instance())?.report?.1)
    }

    fn wait_for_report(&self, is_awaited: impl Fn(&MigrationReport) -> bool) -> MigrationReport {
        self.wait_until(|| self.report().as_ref().is_some_and(&is_awaited));
        self.report().unwrap()
    }

    fn wait_for_failure(&self) -> String {
        let MigrationReport::Failed(failure) =
            self.wait_for_report(|report| matches!(report, MigrationReport::Failed(_)))
        else {
            unreachable!()
        };
        failure.to_string()
    }

    #[track_caller]
    fn wait_until(&self, condition: impl Fn() -> bool) {
        let began = Instant::now();
        while !condition() {
            assert!(began.elapsed() < TIMEOUT, "timed out with the report {:?}", self.report());
            self.await_status();
        }
    }
}

struct Pair {
    source: Host,
    target: Host,
    network: Network,
    policy: MigrationPolicy,
}

impl Pair {
    /// Returns a running guest, and a hypervisor that is waiting for it.
    fn new() -> Self {
        let authority = Authority::create(generate_cluster_id()).unwrap();
        let [source, target] = [(SOURCE, "running"), (TARGET, "inmigrate")].map(|(node, state)| {
            let mut host = Host::new(authority.identify(node).unwrap());
            fs::create_dir(host.volume("")).unwrap();
            host.guest.qemu.machine().state = state;
            host.guest.boot();
            host.start_relay();
            host
        });
        source.guest.qemu.machine().memory = pattern(1, 2 * MIB);
        run_dir::write(&source.run_dir.vm_booted(&instance()), &runner("db")).unwrap();
        let hold = MigrationHold::Incoming(IncomingGuest {
            attempt: ATTEMPT,
            booted: runner("db"),
            next_runner: None,
            has_copy: false,
        });
        run_dir::write(&target.run_dir.vm_hold(&instance()), &hold).unwrap();
        Self { network: Network::to(target.address), source, target, policy: MigrationPolicy::default() }
    }

    fn prepare(&mut self, from: NodeId) {
        self.target.order_step(MigrationStep::Receive { from, is_ready: false });
        self.target.wait_for_report(|report| *report == MigrationReport::Ready);
    }

    /// Like [`Self::prepare`], with a target that soon reports a failure itself.
    fn prepare_to_fail(&mut self) {
        self.target.stop_relay();
        self.target.stall_timeout = Duration::from_secs(5);
        self.target.start_relay();
        self.prepare(SOURCE);
    }

    fn send(&mut self) {
        self.send_with_limit(NonZeroU32::new(5));
    }

    fn send_with_limit(&mut self, bandwidth_mib: Option<NonZeroU32>) {
        let address = self.network.address.to_string().parse().unwrap();
        self.source.order_step(MigrationStep::Send { to: TARGET, address, policy: self.policy, bandwidth_mib });
    }

    fn transfer(&mut self) {
        self.prepare(SOURCE);
        self.send();
        self.target.wait_for_report(|report| *report == MigrationReport::Received);
    }

    /// Returns why the source has failed. Its guest must be running, and the target must not request the handover.
    fn wait_for_failure(&mut self) -> String {
        let failure = self.source.wait_for_failure();
        assert_eq!((self.source.state(), self.source.is_held()), ("running", false));
        self.source.order_step(MigrationStep::Release);
        let report = self.target.wait_for_report(|report| *report != MigrationReport::Ready);
        assert!(matches!(report, MigrationReport::Failed(_)), "{report:?}");
        failure
    }
}

#[test]
fn the_target_resumes_the_guest_only_after_the_handover() {
    let mut pair = Pair::new();
    fs::write(pair.source.volume(saved_files::DISK), "new").unwrap();
    fs::write(pair.target.volume(saved_files::DISK), "old").unwrap();
    pair.transfer();
    let Pair { source, target, .. } = &mut pair;
    assert_eq!((source.state(), source.is_held(), target.state()), ("postmigrate", true, "paused"));
    assert!(target.guest.qemu.machine().memory == pattern(1, 2 * MIB));
    assert_eq!(fs::read(target.volume(saved_files::DISK)).unwrap(), b"new");

    target.order_step(MigrationStep::Activate { is_installed: false });
    target.wait_until(|| target.guest.qemu.machine().commands.iter().any(|(name, _)| name == "announce-self"));
    assert_eq!((target.state(), target.is_held()), ("running", true), "it could not restart without its volumes");
    target.order_step(MigrationStep::Activate { is_installed: true });
    target.wait_for_report(|report| matches!(report, MigrationReport::Activated { pause_ms: Some(1..) }));
    source.stop_relay();
    assert_eq!((source.state(), source.is_held(), target.is_held()), ("postmigrate", true, false));
}

#[test]
fn a_guest_on_hold_resumes_only_after_an_abort() {
    let mut pair = Pair::new();
    pair.transfer();
    pair.network.cut();
    let source = &mut pair.source;
    assert!(source.wait_for_failure().contains("connection"));
    source.stop_relay();
    source.stall_timeout = Duration::from_millis(1);
    source.start_relay();
    source.wait_for_report(|report| *report == MigrationReport::Failed(MigrationFailure::TimedOut));
    assert_eq!((source.state(), source.is_held()), ("postmigrate", true));

    source.order_step(MigrationStep::Release);
    source.wait_for_report(|report| *report == MigrationReport::Released);
    assert_eq!((source.state(), source.is_held()), ("running", false));
}

#[test]
fn a_relay_without_orders_resumes_what_its_predecessor_has_sent_unless_that_is_on_hold() {
    for (is_held, expected) in [(false, "running"), (true, "postmigrate")] {
        let source = &mut Pair::new().source;
        source.order(None);
        source.stop_relay();
        source.guest.qemu.machine().state = "postmigrate";
        let status = source.run_dir.migration_status(&instance());
        run_dir::write(&status, &MigrationStatus::default()).unwrap();
        if is_held {
            run_dir::write(&source.run_dir.vm_hold(&instance()), &MigrationHold::Sent(ATTEMPT)).unwrap();
        }
        source.start_relay();
        source.wait_until(|| !status.exists());
        assert_eq!((source.state(), source.is_held()), (expected, is_held));
    }
}

#[test]
fn a_guest_that_a_user_has_paused_stays_paused_on_either_host() {
    for is_aborted in [false, true] {
        let mut pair = Pair::new();
        run_dir::write(&pair.source.run_dir.vm_paused(&instance()), &()).unwrap();
        pair.transfer();
        let host = if is_aborted { &mut pair.source } else { &mut pair.target };
        host.order_step(if is_aborted {
            MigrationStep::Release
        } else {
            MigrationStep::Activate { is_installed: true }
        });
        host.wait_for_report(|report| {
            matches!(report, MigrationReport::Released | MigrationReport::Activated { pause_ms: None })
        });
        assert_eq!((host.state(), host.is_held()), ("paused", false));
    }
}

#[test]
fn a_complete_stream_is_not_confirmed_if_qemu_has_resumed_the_guest() {
    let mut pair = Pair::new();
    pair.source.guest.qemu.machine().ending = Ending::Resumes;
    pair.prepare_to_fail();
    pair.send();
    assert!(pair.wait_for_failure().contains("QEMU has not completed the migration"));
}

#[test]
fn a_guest_is_not_put_on_hold_without_a_recent_quorum() {
    let mut pair = Pair::new();
    pair.prepare_to_fail();
    let target = pair.target.guest.qemu.clone();
    let unresponsive = target.machine();
    pair.send();
    pair.source.wait_until(|| pair.network.traffic().is_connected());
    let connected_at = Instant::now();
    pair.source.wait_until(|| connected_at.elapsed() > Duration::from_secs(5));
    drop(unresponsive);
    assert_eq!(pair.wait_for_failure(), MigrationFailure::NoQuorum.to_string());
}

#[test]
fn a_guest_that_does_not_converge_within_its_limits_is_cancelled() {
    let mut pair = Pair::new();
    pair.source.guest.qemu.machine().ending = Ending::NeverConverges;
    pair.policy.timeout_seconds = NonZeroU16::new(1);
    pair.policy.max_pause_ms = NonZeroU16::new(30);
    pair.prepare_to_fail();
    pair.send();
    pair.source.wait_for_failure();
    assert_eq!(pair.target.guest.qemu.machine().migration, Some("active"), "its exit would be taken for the cause");
    assert_eq!(pair.wait_for_failure(), MigrationFailure::NotConverged(1).to_string());
    let machine = pair.source.guest.qemu.machine();
    assert_eq!(machine.migration, Some("cancelled"));
    for arguments in [
        json!({ "downtime-limit": 2, "max-bandwidth": 5 * MIB }),
        json!({ "capabilities": [{ "capability": "auto-converge", "state": true }] }),
    ] {
        assert!(machine.commands.iter().any(|(_, sent)| *sent == arguments), "{arguments}");
    }
}

#[test]
fn a_guest_that_shuts_down_with_its_host_stays_there() {
    let mut pair = Pair::new();
    pair.prepare_to_fail();
    pair.source.run_dir.vm_stops_with_host(&instance()).write(&()).unwrap();
    pair.send();
    assert!(pair.source.wait_for_failure().contains("shutting down"));
    assert_eq!((pair.source.state(), pair.source.is_held()), ("running", false));
}

#[test]
fn a_requested_limit_overrides_the_setting_and_both_override_the_default() {
    // The loopback link has no speed, so the default is that for an unknown link.
    for (requested_mib, configured_mib, expected_mib) in [(5, 800, 5), (0, 800, 800), (0, 0, 100)] {
        let mut pair = Pair::new();
        pair.source.stop_relay();
        pair.source.migration_bandwidth_mib = NonZeroU32::new(configured_mib);
        pair.source.start_relay();
        pair.prepare(SOURCE);
        pair.send_with_limit(NonZeroU32::new(requested_mib));
        pair.target.wait_for_report(|report| *report == MigrationReport::Received);

        let machine = pair.source.guest.qemu.machine();
        let limit = machine.commands.iter().find_map(|(_, sent)| sent.get("max-bandwidth"));
        assert_eq!(limit, Some(&json!(expected_mib * MIB)));
    }
}

#[test]
fn the_full_pause_is_allowed_only_after_two_passes() {
    let mut pair = Pair::new();
    let qemu = pair.source.guest.qemu.clone();
    qemu.machine().ending = Ending::NeverConverges;
    qemu.machine().passes = 2;
    pair.prepare(SOURCE);
    pair.send();
    let is_allowed = || qemu.machine().commands.iter().any(|(_, sent)| sent["downtime-limit"] == 100);
    pair.source.wait_until(|| qemu.machine().commands.iter().skip_while(|(name, _)| name != "migrate").count() > 4);
    assert!(!is_allowed());
    qemu.machine().passes = 3;
    pair.source.wait_until(is_allowed);
}

#[test]
fn no_memory_is_sent_to_a_target_that_does_not_match() {
    let refusal = |from, change: fn(&Host)| {
        let mut pair = Pair::new();
        change(&pair.source);
        pair.prepare(from);
        pair.send();
        let failure = pair.source.wait_for_failure();
        assert_eq!(pair.source.guest.qemu.machine().migration, None);
        failure
    };
    assert!(refusal(NodeId(3), |_| {}).contains("does not expect this migration"));
    let feature = refusal(SOURCE, |source| source.guest.qemu.machine().cpu_features = 1 << 17);
    assert!(feature.contains("pcid (CPUID 0x1.0:ECX, bits 0x20000)") && feature.contains("\",-pcid\""), "{feature}");
    let width = refusal(SOURCE, |source| source.guest.qemu.machine().address_bits = 46);
    assert!(width.contains("46 bits, but would have 0") && width.contains("host-phys-bits-limit=0"), "{width}");
    let reboot = |source: &Host| run_dir::write(&source.run_dir.vm_booted(&instance()), &runner("other")).unwrap();
    assert!(refusal(SOURCE, reboot).contains("the guest has restarted"));
}

/// Returns hosts whose guest has a store disk of which the target's has another byte at `offset`.
fn with_store_disks(offset: usize) -> Pair {
    let pair = Pair::new();
    let mut content = pattern(3, MIB + 512);
    content[1024..1028].copy_from_slice(&[0xe2, 0xe1, 0xf5, 0xe0]);
    for host in [&pair.source, &pair.target] {
        host.guest.qemu.machine().read_only_disk = Some("store.erofs");
        fs::write(host.volume("store.erofs"), &content).unwrap();
        content[offset] ^= 1;
    }
    pair
}

#[test]
fn a_read_only_disk_must_have_the_same_contents_apart_from_its_uuid() {
    for in_checksum_or_uuid in [1028, 1087] {
        with_store_disks(in_checksum_or_uuid).transfer();
    }
    for offset in [1088, (1 << 20) + 511] {
        let mut pair = with_store_disks(offset);
        pair.prepare(SOURCE);
        pair.send();
        let failure = pair.source.wait_for_failure();
        assert!(failure.contains("store.erofs has other contents on the target"), "{failure}");
        assert_eq!(pair.source.guest.qemu.machine().migration, None);
    }
}

#[test]
fn a_disk_that_the_target_cannot_read_is_named() {
    let mut pair = with_store_disks(1087);
    fs::remove_file(pair.target.volume("store.erofs")).unwrap();
    pair.target.order_step(MigrationStep::Receive { from: SOURCE, is_ready: false });
    assert!(pair.target.wait_for_failure().contains("cannot read the disk store.erofs"));
}

#[test]
fn a_guest_with_damaged_volumes_does_not_migrate() {
    let source = &mut Pair::new().source;
    source.order_step(MigrationStep::Check);
    source.wait_for_report(|report| matches!(report, MigrationReport::Checked(_)));
    let status = relay::ReplicationStatus { damage: Some("data.img is missing".to_owned()), ..<_>::default() };
    run_dir::write(&source.run_dir.relay_status(&instance()), &status).unwrap();
    source.write_orders(
        None,
        Some(MigrationOrder { attempt: Attempt(8), copy: Some(ATTEMPT), step: MigrationStep::Check }),
    );
    assert_eq!(source.wait_for_failure(), "its volumes are damaged: data.img is missing");
}

#[test]
fn a_guest_does_not_migrate_once_its_disk_has_been_replaced() {
    let source = &mut Pair::new().source;
    let disk = source.volume("store.erofs");
    let runner = Runner::new(source.volume("runner"));
    let script = runner.run_program();
    fs::create_dir_all(script.parent().unwrap()).unwrap();
    fs::write(&disk, "what the guest has open").unwrap();
    fs::write(&script, format!("#!/bin/sh\nexec qemu-system-x86_64 -cdrom {}", disk.display())).unwrap();
    run_dir::write(&source.run_dir.vm_boot_files(&instance()), &BootFiles::named_in(&runner)).unwrap();
    source.guest.qemu.machine().read_only_disk = Some(disk.display().to_string().leak());
    fs::rename(script, disk).unwrap();
    source.order_step(MigrationStep::Check);
    assert!(source.wait_for_failure().contains("has been replaced or removed since it started"));
}

#[test]
fn a_disk_is_read_again_only_after_it_has_changed() {
    let mut pair = with_store_disks(1087);
    let remembered = |pair: &mut Pair| {
        pair.target.order(None);
        pair.target.wait_until(|| pair.target.report().is_none());
        pair.prepare(SOURCE);
        fs::read_to_string(pair.target.run_dir.disk_digests()).unwrap()
    };
    let marked = remembered(&mut pair).replace(r#""digest":""#, r#""digest":"not computed "#);
    fs::write(pair.target.run_dir.disk_digests(), &marked).unwrap();
    assert_eq!(remembered(&mut pair), marked);
    fs::write(pair.target.volume("new"), "other contents").unwrap();
    fs::rename(pair.target.volume("new"), pair.target.volume("store.erofs")).unwrap();
    assert!(!remembered(&mut pair).contains("not computed"));
}

#[test]
fn the_check_names_what_cannot_migrate() {
    for (blocker, disk, expected) in [
        (Some("invtsc \x1b[2J"), None, "QEMU cannot migrate the guest: invtsc"),
        (None, Some("/srv/other.img"), "/srv/other.img would stay on this host"),
    ] {
        let mut pair = Pair::new();
        pair.source.guest.qemu.machine().blockers = Vec::from_iter(blocker);
        pair.source.guest.qemu.machine().disk = disk;
        pair.source.order_step(MigrationStep::Check);
        let failure = pair.source.wait_for_failure();
        assert!(failure.contains(expected) && !failure.contains('\x1b'), "{failure}");
    }
}
