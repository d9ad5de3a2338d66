//! `--wait` and `--no-wait`.

use super::agent_commands::Fixture;
use super::copies::cluster::{BETA, Cluster, assert_says};

#[tokio::test(flavor = "multi_thread")]
async fn the_last_wait_flag_overrides_the_default() {
    let fixture = Fixture::running_web("").await;
    for (line, expected) in [
        ("vm restart web --no-wait --wait", "web-0 was restarted"),
        ("vm restart web --wait --no-wait", "web-0 is being restarted"),
        ("vm stop web --wait --no-wait", "web is being stopped"),
        ("vm stop web --force --no-wait", "web is being stopped"),
        ("vm stop web --no-wait --wait", "web is stopped"),
        ("vm start web --no-wait", "web is being started"),
        ("node drain alpha --wait", "alpha is empty"),
    ] {
        let (code, out, err) = fixture.run(&line.split(' ').collect::<Vec<_>>());
        assert!(code == 0 && out.contains(expected), "{line}: {out}{err}");
    }
    assert_eq!(fixture.run(&["vm", "stop", "web", "--force", "--no-wait", "--timeout", "1s"]).0, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_need_not_wait_for_the_new_host() {
    let mut cluster = Cluster::start(1).await;
    cluster.stop(BETA).await;
    cluster.wait_until_lost().await;
    assert_says(&cluster.run("node replace beta --yes --no-wait").await, 0, &["the new host can then join"]);
}
