//! The warning printed during activation when this host's manifest will not be applied.

use blixard_core::manifest::Manifest;

use super::agent_commands::Fixture;
use super::{blixard, decode_output};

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
