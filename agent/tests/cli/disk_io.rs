//! Disk IO in `top`, and the disk limits of `vm create` and `vm show`.

use blixard_proto::api as proto;
use blixard_testkit::agents::{manifest, runner, wait_for};
use prost::Message as _;
use serde_json::{Value, json};

use super::agent_commands::{Fixture, row};
use super::copies::cluster::{ALPHA, Cluster, assert_says};
use super::follow::spawn;
use super::plans::proxy::Proxy;
use super::{decode_output, write};

fn recorded_usage() -> Vec<u8> {
    let series = |instance: &str, read_bytes: f32| {
        let sample = proto::UsageSample {
            read_bytes_per_second: Some(read_bytes),
            written_bytes_per_second: Some(500.0),
            disk_operations_per_second: Some(41.6),
            io_pressure: Some(0.25),
            ..<_>::default()
        };
        proto::UsageSeries { instance: instance.to_owned(), samples: vec![sample] }
    };
    proto::ReadUsageReply { series: vec![series("", 9e7), series("db-0", 2e4), series("web-0", 3e7)] }.encode_to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn top_shows_recorded_disk_rates_and_sorts_by_them() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("app", ""), ("db", ""), ("web", "")])]);
    fixture.ok(&["vm", "start", "app", "db", "web", "--wait"]);
    let current = Proxy::with_responses(&fixture.host, |rpc| (rpc == "ReadUsage").then(|| Ok(recorded_usage()))).await;
    let unrecorded = Proxy::start(&fixture.host, &["ReadUsage"]).await;
    let commands = [
        current.command(&["top", "--sort", "disk"]),
        current.command(&["top", "--sort", "name", "--json"]),
        unrecorded.command(&["top"]),
    ];
    let [text, json, unknown] = commands.map(spawn).map(|child| decode_output(&child.wait_with_output().unwrap()).1);
    assert!(row(&text, "alpha").ends_with(&["90", "MB/s", "500", "B/s", "42"]), "{text}");
    let sorted: Vec<_> = text.lines().filter_map(|line| line.split_once("-0 ")).map(|(vm, _)| vm).collect();
    assert_eq!(sorted, ["web", "db", "app"]);
    let json: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["vms"][0]["readBytesPerSecond"], Value::Null);
    assert_eq!([&json["vms"][1]["readBytesPerSecond"], &json["vms"][1]["ioPressure"]], [&json!(20_000), &json!(0.25)]);
    assert!(row(&unknown, "web-0").ends_with(&["-", "-", "-"]), "{unknown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_limits_are_declared_and_shown() {
    let fixture = Fixture::start().await;
    let line = format!(
        "vm create db --disk 0 --runner {} --vcpus 1 --memory 100 --disk-bandwidth 1G --disk-iops 200",
        runner("db-0")
    );
    let create: Vec<_> = line.split(' ').collect();
    assert_eq!(fixture.run(&line.replace("1G", "0").split(' ').collect::<Vec<_>>()).0, 2);
    fixture.ok(&create);
    assert!(fixture.ok(&["vm", "show", "db"]).contains("disk limits 1024 MiB/s, 200 IOPS\n"));
    let shown: Value = serde_json::from_str(&fixture.ok(&["vm", "show", "db", "--json"])).unwrap();
    assert_eq!([&shown["vms"][0]["diskBandwidthMiB"], &shown["vms"][0]["diskIops"]], [1024, 200]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_in_sync_standby_is_shown_and_is_the_default_target_of_a_move() {
    let cluster = Cluster::start(2).await;
    cluster.sync(ALPHA).await;
    let shown = cluster.until("vm show db", "standby replica on beta: in sync").await;
    assert_says(&shown, 0, &["volumes on alpha", "last backup never"]);
    assert_says(&cluster.run("vm move db --dry-run").await, 0, &["db-0 is beta, which has its in-sync standby"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_reaches_a_vm_whose_update_waits() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("db", "")])]);
    fixture.ok(&["vm", "start", "db", "--wait"]);
    let limited = manifest(&[("db", r#", "updatePolicy": "manual", "diskLimits": { "iops": 7 }"#)]);
    let file = write(fixture.host.dir.path(), "new.json", String::from_utf8(limited).unwrap().replace("db-0", "new-0"));
    let plan = fixture.ok(&["plan", &file]).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(plan.contains("only the disk limits apply now"), "{plan}");
    fixture.ok(&["apply", &file]);
    assert!(fixture.ok(&["vm", "show", "db"]).contains("disk limits 7 IOPS"));
    let unit = wait_for("the limit", async || {
        let unit = fixture.host.units.state().observed.vms.values().find_map(|vm| vm.installed.clone());
        unit.filter(|unit| !unit.disk_limits.is_unlimited()).ok_or_else(String::new)
    });
    assert_eq!(unit.await.runner.as_str(), runner("db-0"));
}
