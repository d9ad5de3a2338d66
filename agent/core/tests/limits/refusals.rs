//! Input above a limit is refused before the log, and data that is already stored keeps working.

use blixard_model::command::{Command, LogEntry, TaskOptions, TaskSpec};
use blixard_model::limits::{check_command, check_proposal};
use blixard_model::manifest::{Manifest, VmSpec};
use blixard_model::migration::{MigrationFailure, MigrationReport};
use blixard_model::replication::CopyReport;
use blixard_model::types::{Attempt, NodeId, Resources, VmName};
use blixard_testkit::samples::{entry, migration_samples, offer, replication_samples, samples};
use serde_json::{Value, json};

use crate::cluster::{Cluster, host, labels, register, vm};

/// Returns the error for a manifest of `count` copies of a VM.
fn error(count: usize, spec: &VmSpec) -> String {
    let copy = |number| {
        let runners = vm(&format!("vm{number}"), spec.runners.len()).runners;
        (format!("vm{number}"), json!(VmSpec { runners, ..spec.clone() }))
    };
    let vms: Value = (0..count).map(copy).collect();
    let json = json!({ "version": 1, "vms": vms, "networks": { "default": ["10.0.0.1-10.0.0.9/24"] } });
    Manifest::parse(json.to_string().as_bytes()).map(drop).unwrap_err().to_string()
}

#[test]
fn a_manifest_above_a_limit_gets_a_short_error_that_names_the_field() {
    let long = "x".repeat(100_000);
    let one = vm("web", 1);
    for (count, spec, expected) in [
        (1, VmSpec { requires: labels(257, 1), ..one.clone() }, "vms.vm0.requires: 257 labels, but the limit is 256"),
        (1, VmSpec { requires: labels(1, 1025), ..one.clone() }, "vms.vm0.requires.k0: 1025 bytes"),
        (1, VmSpec { requires: [(long.clone(), String::new())].into_iter().collect(), ..one.clone() }, "a key of"),
        (1, VmSpec { system: long.clone(), ..one.clone() }, "vms.vm0.system"),
        (1, VmSpec { uses: vec![long.clone()], ..one.clone() }, "vms.vm0.uses[0]"),
        (1, VmSpec { addresses: vec![long.clone()], ..one.clone() }, "vms.vm0.addresses[0]"),
        (1, VmSpec { live: format!("http://:1/{long}").parse().ok(), ..one.clone() }, "vms.vm0.live"),
        (1, vm("web", 1001), "vms.vm0.runners"),
        (1, VmSpec { requires: labels(40, 1), ..vm("web", 1000) }, "vms.vm0 (replicas times"),
        (100, VmSpec { requires: labels(20, 1), ..vm("web", 1000) }, "vms (replicas times the size"),
        (1, VmSpec { addresses: vec!["default".to_owned(); 11], ..vm("web", 1000) }, "vms (replicas times addresses"),
        (201, vm("web", 1000), "201000 instances"),
    ] {
        let error = error(count, &spec);
        assert!(error.contains(expected) && error.len() < 300, "{expected}: {error}");
    }
}

#[test]
fn a_parse_error_quotes_neither_huge_input_nor_control_characters() {
    let key = "\u{1b}[2J\n\u{202e}".repeat(10_000);
    for json in
        [json!({ "version": 1, &key: 1 }), json!({ "version": &key }), json!({ "version": 1, "networks": { &key: 1 } })]
    {
        let error = Manifest::parse(json.to_string().as_bytes()).unwrap_err().to_string();
        assert!(error.len() < 1200 && error.contains("line 1"), "{error}");
        assert!(!error.contains(['\u{1b}', '\n', '\u{202e}']), "{error}");
    }
}

#[test]
fn ordinary_commands_pass_and_oversized_ones_do_not() {
    for sample in samples().into_iter().chain(replication_samples()).chain(migration_samples()) {
        assert_eq!(check_proposal(&sample, |_, _| false), Ok(()), "{sample:?}");
    }
    let task = |command, requires| {
        let terms = TaskOptions { requires, ..TaskOptions::default() };
        Command::RunTask(TaskSpec { command, request: Resources::default(), terms })
    };
    let instance = "db-0".parse().unwrap();
    let report = CopyReport::Failed("x".repeat(1 << 20));
    let failed = MigrationReport::Failed(MigrationFailure::Error("x".repeat(1 << 20)));
    let node = NodeId(1);
    let attempt = Attempt(1);
    let migration = Command::ReportMigration { node, instance: "db-0".parse().unwrap(), attempt, report: failed };
    for (command, field) in [
        (migration, "the error of a migration"),
        (task(vec![String::new(); 10_001], labels(0, 0)), "command"),
        (task(vec!["true".to_owned()], labels(257, 0)), "requires"),
        (Command::RollBackManifest { from: "x".repeat(257) }, "from"),
        (Command::HaltReboots { why: Some("x".repeat(1 << 20)) }, "the reason"),
        (Command::ReportCopy { node, instance, attempt, report }, "the reason"),
    ] {
        assert_eq!(check_command(&command).unwrap_err().field, field);
    }
}

#[test]
fn a_host_can_register_again_with_oversized_labels_that_are_already_stored() {
    let registration = entry(register(1, host(labels(1000, 1))));
    assert_eq!(check_proposal(&registration, |_, _| false).unwrap_err().field, "node.labels");
    assert_eq!(check_proposal(&registration, |_, _| true), Ok(()));
}

#[test]
fn a_stored_vm_above_the_limits_is_decoded_placed_and_replaced() {
    let name: VmName = "web".parse().unwrap();
    let requires = labels(20_000, 1);
    let declare = |spec| offer(Manifest::new([(name.clone(), spec)].into()).unwrap());
    let stored = entry(declare(VmSpec { requires: requires.clone(), ..vm("web", 1) }));
    assert!(check_command(&stored.command).is_err());
    let mut cluster = Cluster::new(&host(requires));
    cluster.apply(LogEntry::decode(&stored.encode()).unwrap().command);
    cluster.schedule(3, 1);
    assert_eq!(cluster.placed(), 1);
    cluster.apply(declare(vm("web", 1)));
    assert!(cluster.state.vm(&name).unwrap().spec.requires.is_empty());
}
