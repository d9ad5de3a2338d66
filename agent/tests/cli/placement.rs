//! Tests of `what-if`, `rebalance` and `check-fit`, and of placement rules in `plan`, `explain` and `status`.

use std::collections::BTreeSet;
use std::process::Stdio;

use blixard_proto::api as proto;
use blixard_testkit::agents::{Agent, Host, manifest, wait_for};
use serde_json::{Value, json};

use crate::copies::cluster::{Output, assert_says, finish};
use crate::{blixard, run, write};

/// Three hosts with 4 CPUs and 4,000 MiB each. They have no fences, so all VMs have manual failover.
struct Cluster {
    hosts: [Host; 3],
    _agents: [Agent; 3],
}

impl Cluster {
    async fn start() -> Self {
        let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
        let cluster = Self { _agents: hosts.each_ref().map(Host::start), hosts };
        let is_registered = |node: &&Value| node["cpus"]["total"] == 4;
        cluster
            .until(|status| status["cluster"]["servers"] == 3 && nodes(status).filter(is_registered).count() == 3)
            .await;
        cluster
    }

    fn socket(&self) -> String {
        self.hosts[0].dir.path().join("run/api.sock").display().to_string()
    }

    fn run(&self, line: &str) -> Output {
        let socket = self.socket();
        let (code, out, err) =
            tokio::task::block_in_place(|| run(&line.split(' ').chain(["--socket", &socket]).collect::<Vec<_>>()));
        Output { code, text: out + &err }
    }

    fn json(&self, line: &str) -> Value {
        let output = self.run(&format!("{line} --json")).text;
        output.lines().next().and_then(|first| serde_json::from_str(first).ok()).unwrap_or_default()
    }

    async fn until(&self, is_reached: impl Fn(&Value) -> bool) -> Value {
        wait_for("a status", async || {
            let status = self.json("status");
            if is_reached(&status) { Ok(status) } else { Err(status.to_string()) }
        })
        .await
    }

    fn file(&self, vms: &[(&str, u64, Value)]) -> String {
        write(self.hosts[0].dir.path(), "applied.json", declare(vms))
    }

    /// Applies a manifest, and waits until its VMs run.
    async fn apply(&self, vms: &[(&str, u64, Value)]) -> Value {
        assert_says(&self.run(&format!("apply {}", self.file(vms))), 0, &[]);
        let running = |status: &Value| instances(status).filter(|vm| vm["state"] == "running").count();
        self.until(|status| running(status) == vms.len()).await
    }
}

fn nodes(status: &Value) -> impl Iterator<Item = &Value> {
    status["nodes"].as_array().into_iter().flatten()
}

fn instances(status: &Value) -> impl Iterator<Item = &Value> {
    status["vms"].as_array().into_iter().flatten()
}

fn host_of<'a>(status: &'a Value, vm: &str) -> &'a str {
    instances(status).find(|instance| instance["name"] == vm).unwrap()["node"].as_str().unwrap_or_default()
}

/// Returns a manifest of VMs, each with its memory and its placement rules.
fn declare(vms: &[(&str, u64, Value)]) -> Vec<u8> {
    let names: Vec<_> = vms.iter().map(|(name, ..)| (*name, r#", "minHealthySeconds": 0"#)).collect();
    let mut declared: Value = serde_json::from_slice(&manifest(&names)).unwrap();
    for (name, memory, rules) in vms {
        declared["vms"][name]["memoryMiB"] = json!(memory);
        declared["vms"][name]["placement"] = rules.clone();
    }
    declared.to_string().into_bytes()
}

fn large(name: &str) -> (&str, u64, Value) {
    (name, 2500, Value::Null)
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_what_if_predict_outages_and_change_nothing() {
    let cluster = Cluster::start().await;
    assert_eq!(cluster.json("status")["survival"], json!({ "survives": true, "losses": [], "unknown": [] }));
    let status = cluster.apply(&[large("a"), large("b")]).await;
    let first = host_of(&status, "a");
    let second = host_of(&status, "b");
    assert_eq!(status["survival"]["losses"][0]["down"][0]["code"], "manual-failover");
    assert_says(&cluster.run("status"), 0, &["host failure losing", &format!("losing {first}: a ")]);
    assert_says(&cluster.run(&format!("what-if lose {first}")), 1, &["a-0", "it has manual failover"]);
    assert_says(&cluster.run(&format!("what-if lose {first} {second}")), 1, &["the cluster loses its quorum"]);
    assert_says(&cluster.run(&format!("what-if drain {first}")), 0, &["a-0", "moves to", "Afterwards:"]);
    assert_says(&cluster.run("what-if lose omega"), 1, &["omega"]);

    let four = cluster.file(&[large("a"), large("b"), large("c"), large("d")]);
    let predicted = cluster.json(&format!("what-if apply {four}"));
    assert_eq!((instances(&cluster.json("status")).count(), &predicted["down"]), (2, &json!(["d"])));
    assert_says(&cluster.run(&format!("apply {four}")), 0, &[]);
    let status = cluster.until(|status| instances(status).filter(|vm| vm["state"] == "running").count() == 3).await;
    assert_eq!(predicted["steps"][0]["why"], format!("starts on {}", host_of(&status, "c")));
    assert_eq!((&status["survival"]["losses"], host_of(&status, "d")), (&predicted["survival"]["losses"], ""));

    assert_says(&cluster.run("what-if add delta"), 0, &["d-0", "starts on delta"]);
    assert!(!cluster.run("what-if add delta --memory 2G").text.contains("starts on"));
    assert_eq!(nodes(&cluster.json("status")).map(|node| &node["availability"]).collect::<Vec<_>>(), ["active"; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_rule_is_planned_enforced_and_explained() {
    let cluster = Cluster::start().await;
    let db = ("db", 100, Value::Null);
    let status = cluster.apply(&[db.clone(), ("web", 100, json!({ "affinity": ["db"] }))]).await;
    let home = host_of(&status, "db");
    assert_eq!(host_of(&status, "web"), home);

    let apart = [db, ("web", 100, json!({ "antiAffinity": ["db"] }))];
    assert_says(&cluster.run(&format!("plan {}", cluster.file(&apart))), 0, &[&format!("moves from {home} to")]);
    cluster.apply(&apart).await;
    let status = cluster.until(|status| status["healthy"] == true && host_of(status, "web") != home).await;
    assert_eq!(host_of(&status, "db"), home);

    assert_says(&cluster.run(&format!("node cordon {home}")), 0, &[]);
    let reasons =
        format!("{home}: is cordoned hint: run `blixard node uncordon {home}` {home}: runs db-0 (anti-affinity) hint:");
    assert_says(&cluster.run("explain web"), 0, &["placement rules:", &reasons]);
    assert_eq!(cluster.json("explain web")["vms"][0]["ineligible"].as_array().unwrap().len(), 2);
    assert_says(&cluster.run(&format!("node uncordon {home}")), 0, &[]);
    assert_says(&cluster.run(&format!("vm move web-0 --to {home} --yes")), 1, &["anti-affinity"]);
}

/// Returns a cluster whose three VMs are all on alpha.
async fn unbalanced() -> Cluster {
    let cluster = Cluster::start().await;
    for host in ["beta", "gamma"] {
        assert_says(&cluster.run(&format!("node cordon {host}")), 0, &[]);
    }
    cluster.apply(&["a", "b", "c"].map(|name| (name, 1000, Value::Null))).await;
    for host in ["beta", "gamma"] {
        assert_says(&cluster.run(&format!("node uncordon {host}")), 0, &[]);
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn rebalance_makes_the_moves_of_its_dry_run_and_then_has_nothing_to_do() {
    let cluster = unbalanced().await;
    let steps = |options: &str| cluster.json(&format!("rebalance --reserved-only --dry-run{options}"))["steps"].take();
    let planned = steps("");
    assert_eq!((planned.as_array().unwrap().len(), steps(" --max-moves 1")), (2, json!([planned[0]])));
    assert!(instances(&cluster.json("status")).all(|vm| vm["node"] == "alpha"));
    assert_says(&cluster.run("rebalance --max-moves 101 --reserved-only"), 1, &["the limit is 100"]);

    assert_says(&cluster.run("rebalance --reserved-only --yes"), 0, &["moved 2 instances"]);
    let status = cluster.json("status");
    for step in planned.as_array().unwrap() {
        let host = host_of(&status, step["instance"].as_str().unwrap().trim_end_matches("-0"));
        assert!(step["why"].as_str().unwrap().starts_with(&format!("restarts on {host},")), "{step} {status}");
    }
    assert_eq!(steps(""), json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_rebalance_leaves_all_vms_running_and_two_concurrent_ones_complete_it() {
    let cluster = unbalanced().await;
    let spawn = || {
        let mut command = blixard();
        command.args(["rebalance", "--reserved-only", "--yes", "--socket"]).arg(cluster.socket());
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    };
    let mut killed = spawn();
    let has_begun =
        |status: &proto::StatusReply| status.instances.iter().any(|vm| vm.state != "running" || vm.node != "alpha");
    cluster.hosts[0].api().wait_for_status("the first move", has_begun).await;
    killed.kill().unwrap();
    killed.wait().unwrap();
    let all_run = |status: &Value| instances(status).all(|vm| vm["state"] == "running");
    cluster.until(all_run).await;
    for child in [spawn(), spawn()] {
        assert_says(&finish(child).await, 0, &[]);
    }
    let status = cluster.until(all_run).await;
    assert_eq!(BTreeSet::from(["a", "b", "c"].map(|vm| host_of(&status, vm))).len(), 3, "{status}");
    assert!(instances(&status).all(|vm| vm["generation"] == if vm["node"] == "alpha" { 1 } else { 2 }), "{status}");
}

#[test]
fn check_fit_fails_unless_the_loss_of_any_host_is_survived() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let machines = hosts.each_ref().map(|host| {
        host.config();
        let config = host.dir.path().join("config.toml");
        let system = blixard_host::inventory::system();
        json!({ "config": config, "system": system, "cpus": 4, "memoryMiB": 4096, "diskMiB": 2048 })
    });
    let dir = hosts[0].dir.path();
    let check = |vms: &[(&str, u64, Value)], machines: &Value| {
        let manifest = write(dir, "fit.json", declare(vms));
        let hosts = write(dir, "hosts.json", machines.to_string());
        let (code, out, err) = run(&["check-fit", &manifest, &hosts]);
        Output { code, text: out + &err }
    };
    let machines = json!(machines);
    assert_says(&check(&[large("a"), large("b")], &machines), 0, &["2 VMs on 3 hosts fit, and survive"]);
    let short = check(&[large("a"), large("b"), large("c")], &machines);
    assert_says(&short, 1, &["losing beta: b needs 2633 MiB, alpha has 1367 MiB free"]);
    assert_says(&check(&[("huge", 8000, Value::Null)], &machines), 1, &["huge-0:", "4000 of 4000 MiB memory free"]);
    assert_says(&check(&[large("a")], &json!(" ".repeat(2 << 20))), 1, &["hosts.json", "the limit is 1048576 bytes"]);
    let truncated = write(dir, "truncated.json", &machines.to_string()[..40]);
    let (code, _, error) = run(&["check-fit", &write(dir, "fit.json", declare(&[])), &truncated]);
    assert_says(&Output { code, text: error }, 1, &["truncated.json: EOF while parsing"]);
    assert_says(
        &check(&[large("a")], &json!([machines[1], machines[2]])),
        1,
        &["cannot form a cluster: no host is the first"],
    );
    assert_says(&check(&[large("a")], &json!([machines[0]])), 1, &["only 1 of the 3 hosts in cluster.servers exist"]);
    assert_says(
        &check(&[large("a")], &json!([machines[0], machines[1], machines[1]])),
        1,
        &["two hosts are named beta"],
    );
    let typos = json!({ "preferredHosts": ["gama"], "preferredLabels": { "disk": "sdd" }, "spread": "rakc" });
    let warnings = [
        "preferredHosts: no host is named gama",
        "no host has the label disk=sdd",
        "spread: no host has the label rakc",
    ];
    assert_says(&check(&[("a", 100, typos)], &machines), 0, &warnings);
    let mut alone: Value = serde_json::from_slice(declare(&[("a", 100, Value::Null)]).as_ref()).unwrap();
    alone["cluster"] = json!({ "servers": 1 });
    let files = [write(dir, "alone.json", alone.to_string()), write(dir, "all.json", machines.to_string())];
    let (code, output, _) = run(&["check-fit", &files[0], &files[1]]);
    assert_says(&Output { code, text: output }, 0, &["losing alpha: the cluster loses its quorum"]);
    assert_says(&check(&[large("a")], &json!([])), 1, &["hosts.json: it has no host"]);
    assert_says(&check(&[large("a")], &json!([{ "cpu": 1 }])), 1, &["unknown field `cpu`"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_shows_what_fits_nowhere_and_what_it_does_not_know() {
    let cluster = Cluster::start().await;
    cluster.apply(&[("web", 100, Value::Null)]).await;
    let file = cluster.file(&[("huge", 8000, Value::Null), ("new", 100, Value::Null), ("web", 8000, Value::Null)]);
    let plan = cluster.json(&format!("plan {file}"));
    let changes = plan["changes"].as_array().unwrap();
    assert_eq!(changes.iter().map(|change| &change["action"]).collect::<Vec<_>>(), ["down", "start", "hold"], "{plan}");
    assert!(changes[2]["why"].as_str().unwrap().contains("the instance keeps running unchanged"), "{plan}");
    assert_eq!(
        plan["unknown"],
        json!(["whether the hosts have or can fetch the runners of new; assuming that all do"])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_names_a_preempted_vm_that_the_manifest_does_not_declare() {
    let cluster = Cluster::start().await;
    cluster.apply(&[large("a"), large("b")]).await;
    let runner = format!("/nix/store/{}-scratch", "a".repeat(32));
    assert_says(
        &cluster.run(&format!("vm create scratch --disk 0 --runner {runner} --vcpus 1 --memory 2500 --no-kvm")),
        0,
        &[],
    );
    cluster.until(|status| instances(status).filter(|vm| vm["state"] == "running").count() == 3).await;
    let mut declared: Value = serde_json::from_slice(&declare(&[large("a"), large("b"), large("c")])).unwrap();
    declared["cluster"]["scheduling"] = json!({ "preemption": true });
    for name in ["a", "b", "c"] {
        declared["vms"][name]["priority"] = json!(900);
    }
    let file = write(cluster.hosts[0].dir.path(), "preempting.json", declared.to_string());
    let plan = cluster.json(&format!("apply {file} --dry-run"));
    assert_eq!((&plan["down"], &plan["destructive"]), (&json!(["scratch"]), &json!(true)), "{plan}");
}
