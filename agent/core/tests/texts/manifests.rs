//! Refusals of manifests, and the differences that the history of manifests stores.

use blixard_model::command::{Command, ManifestOrigin};
use blixard_model::runner_history::ChoiceNumber;
use blixard_model::types::{Level, PublicKey};
use serde_json::{Value, json};

use super::cluster::{BETA, Cluster, offer, put, runner, vm};

fn node(key: u8) -> Value {
    json!({ "publicKey": PublicKey::from_bytes([key; 32]) })
}

pub fn invalid_settings(cluster: &mut Cluster) {
    let interfaces = vm("web", json!({ "addresses": vec!["default"; 17] }));
    let cases = [
        ("even servers", json!({ "cluster": { "servers": 2 } })),
        ("no updates", json!({ "cluster": { "updatesPerHost": 0 } })),
        ("early replacement", json!({ "cluster": { "replaceServersAfterSeconds": 9 } })),
        ("shared key", json!({ "nodes": { "a": node(1), "b": node(1) } })),
        ("no range", json!({ "networks": { "default": [] } })),
        ("unknown network", json!({ "vms": { "web": vm("web", json!({ "addresses": ["dmz"] })) } })),
        (
            "many interfaces",
            json!({ "networks": { "default": ["10.0.0.2-10.0.0.9/24"] }, "vms": { "web": interfaces } }),
        ),
        ("shared runner", json!({ "vms": { "a": vm("web", json!({})), "b": vm("web", json!({})) } })),
    ];
    for (case, fields) in cases {
        cluster.refusal(&format!("invalid manifest, {case}"), offer(fields));
    }
}

pub fn invalid_vms(cluster: &mut Cluster) {
    let two = [runner("web-0"), runner("web-1")];
    let cases = [
        ("no runner", json!({ "runners": [] })),
        ("many runners", json!({ "runners": vec![runner("web"); 10_001] })),
        ("system", json!({ "system": "aarch64-darwin" })),
        ("no vCPU", json!({ "vcpus": 0 })),
        ("no memory", json!({ "memoryMiB": 0 })),
        ("memory overflow", json!({ "memoryMiB": u64::MAX })),
        ("total overflow", json!({ "runners": two, "diskMiB": u64::MAX })),
        ("minAvailable", json!({ "runners": two, "minAvailable": 5 })),
        ("label", json!({ "requires": { "": "ssd" } })),
        ("uses", json!({ "uses": vec!["/srv"; 65] })),
        ("needs", json!({ "needs": vec!["bridge:br0"; 65] })),
    ];
    for (case, fields) in cases {
        cluster.refusal(&format!("invalid VM, {case}"), put("web", fields));
    }
    if cluster.level() >= Level(7) {
        cluster.refusal("invalid VM, stop timeout", put("web", json!({ "stopTimeoutSeconds": 3601 })));
        let replicated = json!({ "replicas": 2 });
        for (case, fields) in [
            ("volume replicas", json!({ "volumes": { "replicas": 3 } })),
            ("replicated firecracker", json!({ "volumes": replicated, "diskMiB": 1, "hypervisor": "firecracker" })),
            ("nothing to replicate", json!({ "volumes": replicated })),
            ("replicated and pinned", json!({ "volumes": replicated, "diskMiB": 1, "host": "alpha" })),
        ] {
            cluster.refusal(&format!("invalid VM, {case}"), put("web", fields));
        }
    }
}

pub fn history(cluster: &mut Cluster) {
    cluster.refusal("accept no pending manifest", Command::AcceptManifest { node: BETA });
    cluster.refusal("roll back the first manifest", Command::RollBackManifest { from: "root@alpha".to_owned() });
    let Command::OfferManifest { manifest, .. } = offer(json!({})) else {
        unreachable!("the command is a manifest offer")
    };
    let from = ManifestOrigin::Host {
        node: BETA,
        activated: false,
        authority: false,
        carried: 0,
        number: ChoiceNumber::default(),
    };
    let who = cluster.state.describe_origin(&from);
    cluster.apply(Command::OfferManifest { manifest, from });
    cluster.text("origin of a manifest", &who);
}

/// Applies two manifests, and records the lines of their difference.
fn difference(cluster: &mut Cluster, case: &str, before: Value, after: Value) {
    cluster.apply(offer(before));
    cluster.apply(offer(after));
    let record = cluster.state.current_manifest().expect("a manifest was applied").clone();
    for (number, line) in (1..).zip(&record.legacy_diff) {
        cluster.text(&format!("difference, {case}, line {number}"), line);
    }
    for (number, difference) in (1..).zip(&record.differences) {
        cluster.value(&format!("difference, {case}, line {number}"), difference);
    }
}

pub fn changed_settings(cluster: &mut Cluster) {
    let all = json!({ "cluster": {
        "servers": 5, "replaceServersAfterSeconds": 60, "lease": "fast", "adopt": "most-hosts",
        "updatePolicy": "manual", "updatesPerHost": 2, "keepTasksSeconds": 3600,
    } });
    difference(cluster, "settings", json!({}), all.clone());
    difference(cluster, "default settings", all, json!({}));
    let times = json!({ "leaseMs": 20_000, "renewMs": 2000, "killMs": 5000, "waitMs": 30_000 });
    let relaxed = json!({ "cluster": { "lease": "relaxed" } });
    let custom = json!({ "cluster": { "lease": times } });
    difference(cluster, "lease", relaxed, custom);
    for policy in ["onRestart", "live"] {
        difference(cluster, policy, json!({}), json!({ "cluster": { "updatePolicy": policy } }));
    }
    let before = json!({ "nodes": { "a": node(1), "b": node(2) } });
    difference(cluster, "keys", before, json!({ "nodes": { "b": node(3), "c": node(4) } }));
    // Level 6 stores no line for a changed network.
    difference(cluster, "networks", json!({}), json!({ "networks": { "default": ["10.0.0.2-10.0.0.9/24"] } }));
}

pub fn changed_vms(cluster: &mut Cluster) {
    let declare = |name: &str, fields| json!({ "vms": { name: vm(name, fields) } });
    difference(cluster, "VMs", declare("old", json!({})), declare("new", json!({})));
    let three = [runner("web-0"), runner("web-1"), runner("web-2")];
    let cases = [
        ("replicas", json!({ "runners": three, "minAvailable": 1 })),
        ("runner", json!({ "runners": [runner("other")] })),
        ("size", json!({ "vcpus": 2, "memoryMiB": 2048, "hotplugMiB": 1024, "diskMiB": 100 })),
        ("hypervisor", json!({ "hypervisor": "firecracker", "kvm": false })),
        ("restart", json!({ "restart": "never" })),
        ("check", json!({ "live": "tcp://:80" })),
        ("failover", json!({ "failover": "manual", "priority": 900 })),
        ("update", json!({ "updatePolicy": "manual" })),
        ("host", json!({ "host": "alpha" })),
        // Level 6 stores no line for this field.
        ("uses", json!({ "uses": ["/srv"] })),
    ];
    for (case, fields) in cases {
        difference(cluster, case, declare("web", json!({})), declare("web", fields));
    }
    if cluster.level() >= Level(7) {
        let changed = declare("web", json!({ "startTimeoutSeconds": 60 }));
        difference(cluster, "timeouts", declare("web", json!({})), changed);
        let with = |volumes: Value| declare("web", json!({ "diskMiB": 1, "volumes": volumes }));
        difference(cluster, "volume replicas", with(json!({})), with(json!({ "replicas": 2 })));
        difference(cluster, "volume settings", with(json!({})), with(json!({ "moveOnDrain": true })));
        let changed = declare("web", json!({ "migration": { "live": "never" } }));
        difference(cluster, "migration settings", declare("web", json!({})), changed);
    }
}
