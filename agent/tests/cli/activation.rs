//! The warning printed during activation when this host's manifest will not be applied.

use blixard_model::manifest::Manifest;
use blixard_testkit::agents::manifest;

use super::agent_commands::Fixture;
use super::copies::cluster::{Cluster, GAMMA, assert_says};
use super::{blixard, decode_output, write};

#[tokio::test(flavor = "multi_thread")]
async fn switching_to_an_earlier_manifest_warns_unless_it_rolls_the_cluster_back() {
    let fixture = Fixture::start().await;
    let config = fixture.host.dir.path().join("config.toml");
    let switch = || {
        let mut command = blixard();
        decode_output(&command.args(["switching", "--config"]).arg(&config).output().unwrap())
    };
    let declare = |vm: &str| {
        let manifest = fixture.manifest(&[(vm, "")]);
        let text = std::fs::read_to_string(&config).unwrap();
        let text = text.split("[manifest]").next().unwrap().trim_end().to_owned();
        std::fs::write(&config, format!("{text}\n[manifest]\npath = \"{manifest}\"\n")).unwrap();
    };
    declare("one");
    assert_eq!(switch(), (0, String::new(), String::new()), "the manifest is new");
    for vm in ["one", "two"] {
        fixture.ok(&["apply", &fixture.manifest(&[(vm, "")])]);
    }
    assert_eq!(switch(), (0, String::new(), String::new()), "the manifest is current");
    declare("one");
    let (code, out, err) = switch();
    assert_eq!((code, &*out), (0, ""));
    assert!(err.contains("blixard manifest accept alpha"), "{err}");
    let current = std::fs::read(fixture.manifest(&[("two", "")])).unwrap();
    let current = Manifest::parse(&current).unwrap().hash().to_string();
    std::fs::write(fixture.host.dir.path().join("run/offered"), current).unwrap();
    declare("one");
    assert_eq!(switch(), (0, String::new(), String::new()), "this host rolls the cluster back");
}

#[tokio::test(flavor = "multi_thread")]
async fn switching_one_host_back_names_the_vms_with_data_that_keep_its_manifest_pending() {
    let cluster = Cluster::start(1).await;
    let dir = cluster.hosts[GAMMA].dir.path();
    let [old, new] =
        [1, 2].map(|priority| manifest(&[("shop", &format!(r#", "diskMiB": 1, "priority": {priority}"#))]));
    let files = [write(dir, "old.json", &old), write(dir, "new.json", &new)];
    for file in &files {
        assert_says(&cluster.run(&format!("apply {file} --yes")).await, 0, &[]);
    }
    std::fs::write(dir.join("run/offered"), Manifest::parse(&new).unwrap().hash().to_string()).unwrap();
    let config = std::fs::read_to_string(dir.join("config.toml")).unwrap();
    let config = write(dir, "next.toml", format!("{config}\n[manifest]\npath = \"{}\"\n", files[0]));

    let (code, _, err) = decode_output(&blixard().args(["switching", "--config", &config]).output().unwrap());
    assert_eq!(code, 0);
    assert!(err.contains("only 1 of 3 hosts") && err.contains("VMs with data (shop)"), "{err}");
}
