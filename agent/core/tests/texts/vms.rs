//! Refusals about VMs and their instances, the reasons of rollouts, and values that rows store as text.

use blixard_core::state::StateTable;
use blixard_model::command::{Command, InstancePhase, Presence, RolloutStep, SavedFiles};
use blixard_model::types::{Availability, Exit, Generation, Level, NodeEpoch, NodeId, Timestamp};
use serde_json::json;

use super::cluster::{ALPHA, BETA, Cluster, GAMMA, offer, parse, put, runner, spec, vm};

pub fn ownership(cluster: &mut Cluster) {
    cluster.refusal("VM unknown", Command::RemoveVm { name: parse("web") });
    cluster.apply(offer(json!({ "vms": { "db": vm("db", json!({})) } })));
    cluster.refusal("VM of the manifest", Command::RemoveVm { name: parse("db") });
    cluster.apply(put("web", json!({})));
    let must = Some(Presence::Absent);
    let create = Command::PutVm { name: parse("web"), spec: spec("web", json!({})), running: true, must };
    cluster.refusal("VM created twice", create);
    cluster.refusal("VM with a taken runner", put("other", json!({ "runners": [runner("web")] })));
    cluster.refusal("manifest with a taken name", offer(json!({ "vms": { "web": vm("other", json!({})) } })));
    cluster.refusal("manifest with a taken runner", offer(json!({ "vms": { "other": vm("web", json!({})) } })));
    cluster.fill(StateTable::Vms, (2..200_000).map(|number| format!("vm{number}").into_bytes()));
    cluster.refusal("VM limit", put("other", json!({})));
}

pub fn placement(cluster: &mut Cluster) {
    let place = |generation| Command::Place { instance: parse("web-0"), node: ALPHA, generation };
    let unplace = Command::Unplace { instance: parse("web-0"), generation: Generation(7), to: None };
    cluster.refusal("place an undeclared instance", place(Generation(1)));
    cluster.apply(put("web", json!({ "restart": "never" })));
    cluster.refusal("place a stale generation", place(Generation(7)));
    cluster.refusal("unplace a pending instance", unplace.clone());
    cluster.place("web-0", ALPHA);
    cluster.refusal("unplace a stale generation", unplace);
    cluster.refusal("place twice", cluster.placing("web-0", BETA));
    // An instance that has exited for good keeps its placement in the host's next epoch.
    report(cluster, "web-0", InstancePhase::Ended(Exit::Exited(0)));
    cluster.arm(ALPHA);
    cluster.refusal("place in an earlier epoch", cluster.placing("web-0", ALPHA));

    cluster.apply(put("db", json!({ "diskMiB": 10 })));
    cluster.place("db-0", ALPHA);
    cluster.apply(Command::Unplace { instance: parse("db-0"), generation: Generation(1), to: None });
    report(cluster, "db-0", InstancePhase::Stopped);
    cluster.refusal("place away from the volumes", cluster.placing("db-0", BETA));

    cluster.apply(put("big", json!({ "memoryMiB": 99_999 })));
    cluster.refusal("place without capacity", cluster.placing("big-0", ALPHA));

    let mail = vm("mail", json!({ "runners": [runner("mail-0"), runner("mail-1")], "addresses": ["default"] }));
    cluster.apply(offer(json!({ "networks": { "default": ["10.0.0.2-10.0.0.2/24"] }, "vms": { "mail": mail } })));
    cluster.place("mail-0", ALPHA);
    cluster.refusal("place without a free address", cluster.placing("mail-1", BETA));

    if cluster.level() >= Level(7) {
        cluster.register_with(BETA, Some(4));
        cluster.apply(put("wide", json!({ "vcpus": 5 })));
        cluster.refusal("place more vCPUs than CPUs", cluster.placing("wide-0", BETA));
    }
}

/// Reports the first generation of an instance on alpha.
fn report(cluster: &mut Cluster, instance: &str, phase: InstancePhase) {
    let report = json!({ "instance": instance, "generation": 1, "phase": phase, "restarts": 0, "message": "" });
    let vms = vec![serde_json::from_value(report).expect("fields of later levels have defaults")];
    cluster.apply(Command::Report { node: ALPHA, vms, tasks: Vec::new() });
}

pub fn unavailable_hosts(cluster: &mut Cluster) {
    cluster.apply(put("web", json!({})));
    cluster.apply(put("manual", json!({ "failover": "manual" })));
    for availability in [Availability::Rebooting, Availability::Draining, Availability::Cordoned] {
        cluster.apply(Command::SetAvailability { node: ALPHA, availability, abandon_volumes: false });
        cluster.refusal(&format!("place on a closed host, {}", availability as u8), cluster.placing("web-0", ALPHA));
    }
    cluster.apply(Command::Fence { node: BETA, epoch: NodeEpoch(1) });
    cluster.refusal("place on a fenced host", cluster.placing("web-0", BETA));
    cluster.apply(Command::SetNodeAlive { node: BETA, alive: false });
    cluster.refusal("place on an unreachable host", cluster.placing("manual-0", BETA));
    cluster.apply(Command::Admit(cluster.host("delta")));
    cluster.refusal("place on an unregistered host", cluster.placing("manual-0", NodeId(4)));
    cluster.apply(Command::RemoveNode { node: GAMMA, dead: false, abandon_volumes: false });
    cluster.refusal("place on a leaving host", cluster.placing("manual-0", GAMMA));
}

pub fn moves(cluster: &mut Cluster) {
    let move_to =
        |instance: &str, to| Command::Move { instance: parse(instance), to, abandon_volumes: false, force: false };
    let restart = Command::Restart { instance: parse("web-0"), force: false };
    cluster.refusal("move an undeclared instance", move_to("web-0", BETA));
    cluster.refusal("restart an undeclared instance", restart.clone());
    cluster.apply(put("web", json!({})));
    cluster.refusal("move a pending instance", move_to("web-0", BETA));
    cluster.refusal("restart a pending instance", restart);
    cluster.place("web-0", ALPHA);
    cluster.refusal("move to the same host", move_to("web-0", ALPHA));
    cluster.apply(Command::Fence { node: BETA, epoch: NodeEpoch(1) });
    cluster.refusal("move to a fenced host", move_to("web-0", BETA));
    cluster.apply(put("db", json!({ "diskMiB": 10 })));
    cluster.place("db-0", ALPHA);
    cluster.refusal("move away from the volumes", move_to("db-0", GAMMA));
    if cluster.level() >= Level(7) {
        let moved = Command::MoveVolumes { instance: parse("db-0"), to: GAMMA, force: false, bandwidth_mib: None };
        cluster.refusal("move volumes that are not reported", moved);
    }
}

pub fn rollouts(cluster: &mut Cluster) {
    let roll_back = || Command::ControlRollout { vm: parse("web"), back: true };
    let resume = || Command::ControlRollout { vm: parse("web"), back: false };
    let step = |began, step| Command::StepRollout { vm: parse("web"), began, step };
    cluster.apply(put("web", json!({})));
    cluster.place("web-0", ALPHA);
    cluster.refusal("rollout step after the end", step(Timestamp(1), RolloutStep::End));
    cluster.refusal("rollout resumed without an update", resume());
    cluster.refusal("rollback without an earlier declaration", roll_back());
    cluster.apply(put("web", json!({ "runners": [runner("next")] })));
    cluster.apply(step(cluster.now, RolloutStep::Fail { replica: 0, why: "REASON".to_owned() }));
    let why = cluster.state.rollouts().next().expect("the update is rolled back").1.reason.clone();
    cluster.text("rollout reason", &why);
    cluster.refusal("rollback twice", roll_back());
}

pub fn saved_files(cluster: &mut Cluster) {
    let save = |node, bytes| {
        let saved = SavedFiles { number: 1, archive: vec![0; bytes], refused_bytes: 0 };
        Command::SaveFiles { node, instance: parse("web-0"), saved }
    };
    cluster.apply(put("web", json!({})));
    cluster.place("web-0", ALPHA);
    cluster.refusal("saved files from another host", save(BETA, 1));
    cluster.refusal("saved files too large", save(ALPHA, 30_000));
    cluster.apply(save(ALPHA, 1));
    cluster.refusal("saved files out of date", save(ALPHA, 1));
}

/// Types that are serialized through `Display`, and the addresses of a unit.
pub fn values(cluster: &mut Cluster) {
    let networks = json!({ "default": ["10.0.0.2-10.0.0.9/24", "fd00::2-fd00::9/64"] });
    let fields = json!({ "addresses": ["default"], "needs": ["bridge:br0", "file:/run/key"] });
    cluster.apply(offer(json!({ "networks": networks, "vms": { "web": vm("web", fields) } })));
    cluster.place("web-0", ALPHA);
    let placement = cluster.state.instances()[&parse("web-0")].placement.clone().expect("the instance is placed");
    cluster.text("value, addresses", &placement.unit.addresses.expect("the unit has addresses").own[0]);
    let ranges = cluster.state.networks()["default"].iter().map(ToString::to_string);
    let needs = placement.constraints.needs.iter().map(ToString::to_string);
    for (number, text) in (1..).zip(ranges.chain(needs).collect::<Vec<_>>()) {
        cluster.text(&format!("value, range or need {number}"), &text);
    }

    let checks = ["tcp://:22", "tcp://10.0.0.2:22", "http://:80", "http://[fd00::2]:8080/health", "exec:true"];
    for (number, check) in (1..).zip(checks) {
        cluster.apply(put("db", json!({ "ready": check })));
        let ready = cluster.state.vm(&parse("db")).and_then(|vm| vm.spec.ready).expect("the VM has a readiness check");
        cluster.text(&format!("value, check {number}"), &ready.to_string());
    }
}
