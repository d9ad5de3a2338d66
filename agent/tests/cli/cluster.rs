//! Cluster-wide commands, most of which run on a host whose agent is stopped.

use std::io::Write as _;
use std::process::Stdio;

use blixard_model::types::TrustAnchor;
use blixard_testkit::agents::Host;

use super::agent_commands::Fixture;
use super::{blixard, decode_output, expect_error, run};

#[tokio::test(flavor = "multi_thread")]
async fn cluster_authority_prints_only_the_trust_anchor() {
    let fixture = Fixture::start().await;
    let cluster = fixture.agent.wait_until_healthy().await.cluster.unwrap();
    let printed = fixture.ok(&["cluster", "authority"]);
    let anchor: TrustAnchor = printed.trim_end().parse().unwrap();
    assert_eq!((anchor.cluster.to_string(), printed), (cluster.id, format!("{anchor}\n")));
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_describes_its_effect_and_requires_the_cluster_id() {
    let Fixture { host, agent, .. } = Fixture::start().await;
    let status = agent.wait_until_healthy().await;
    let cluster = &status.cluster.unwrap().id[..8];
    let config = host.dir.path().join("config.toml").display().to_string();
    let locked = expect_error(&["cluster", "recover", "--config", &config], 1);
    assert!(locked.contains("is in use by another agent\nhint: stop the other agent first"), "{locked}");
    agent.stop().await;

    for given in ["", "1", &cluster[..7], "00000000"] {
        let (code, out, err) = run(&["cluster", "recover", "--config", &config, "--confirm", given, "--yes"]);
        assert_eq!(code, 1, "{given}: {err}");
        assert!(out.contains(&format!("This recovers cluster {cluster} with alpha as its only server")));
        assert!(out.contains("raft.epoch-1"), "{out}");
        assert!(err.contains("nothing was changed") && err.contains(cluster), "{err}");
    }
    let mut fixture = blixard();
    fixture.args(["cluster", "recover", "--config", &config]);
    let mut fixture = fixture.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    fixture.stdin.take().unwrap().write_all(format!("{cluster}\n").as_bytes()).unwrap();
    let (code, out, err) = decode_output(&fixture.wait_with_output().unwrap());
    assert_eq!((code, &*err), (0, ""), "{out}");
    assert!(
        out.contains(&format!("Type the cluster ID ({cluster})")) && out.contains("is in epoch 2; start the agent"),
        "{out}"
    );
    let agent = host.start();
    let status = agent.wait_until_healthy().await;
    assert_eq!(status.cluster.unwrap().epoch, 2);
    agent.stop().await;

    let secret = host.dir.path().join("another");
    std::fs::rename(host.dir.path().join("secret"), &secret).unwrap();
    let missing = expect_error(&["cluster", "recover", "--config", &config, "--confirm", cluster], 1);
    assert!(missing.contains("--secret-file"), "{missing}");
    let secret = secret.display().to_string();
    let named = ["cluster", "recover", "--config", &config, "--yes", "--secret-file", &secret];
    assert_eq!(run(&named).0, 0);
    let (code, out, err) = run(&["cluster", "rejoin", "--config", &config]);
    assert_eq!((code, &*err), (0, ""));
    assert!(out.contains("raft.epoch-3") && out.contains("to rejoin, start the agent"), "{out}");
    let blank = expect_error(&["cluster", "rejoin", "--config", &config], 1);
    assert!(blank.contains("no cluster data found in"), "{blank}");
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_never_overwrites_or_leaves_partial_files_and_restore_requires_the_cluster_id() {
    let fixture = Fixture::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup").display().to_string();
    let output = fixture.ok(&["backup", &file]);
    assert!(
        output.starts_with(&format!("{file}: backup up to log entry ")) && output.contains("bytes, verified"),
        "{output}"
    );
    assert!(output.contains("no volume") && output.contains("are encrypted"), "{output}");
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&file).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o600);
    let taken = fixture.fails(&["backup", &file]);
    assert!(taken.contains("already exists"), "{taken}");
    let nowhere = fixture.fails(&["backup", &dir.path().join("no/backup").display().to_string()]);
    assert!(nowhere.contains("check that its directory exists"), "{nowhere}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "no partial file remains");

    let [host] = Host::uninitialised(["delta"]);
    host.config();
    let config = host.dir.path().join("config.toml").display().to_string();
    let status = fixture.agent.wait_until_healthy().await;
    let cluster = &status.cluster.unwrap().id[..8];
    let restore = |confirm| run(&["restore", &file, "--config", &config, "--confirm", confirm]);
    let (code, out, err) = restore("");
    assert_eq!(code, 1, "{out}");
    assert!(
        out.contains(&format!("cluster {cluster} with delta as its only server.\nThe backup was created by alpha ")),
        "{out}"
    );
    assert!(out.contains("alpha at ") && out.contains("blixard node remove HOST --dead"), "{out}");
    assert!(err.contains("nothing was changed"), "{err}");
    let (code, out, err) = restore(cluster);
    assert_eq!((code, &*err), (0, ""), "{out}");
    assert!(out.contains("is in epoch 2; start the agent"), "{out}");
    let again = expect_error(&["restore", &file, "--config", &config, "--confirm", cluster], 1);
    assert!(again.contains("already contains cluster data"), "{again}");
}

#[test]
fn restore_refuses_a_name_that_is_no_file_and_names_volume_restore() {
    let refused = expect_error(&["restore", "db-0"], 1);
    assert!(refused.contains("`blixard volume restore db-0`"), "{refused}");
}
