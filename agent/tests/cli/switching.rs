//! The warning printed during activation when this host's manifest will not be applied.

use blixard_core::manifest::Manifest;

use super::ask::Asked;
use super::{blixard, told};

#[tokio::test(flavor = "multi_thread")]
async fn switching_to_an_earlier_manifest_warns_unless_it_rolls_the_cluster_back() {
    let asked = Asked::start().await;
    let config = asked.host.dir.path().join("config.toml");
    let switch = || {
        let mut command = blixard();
        told(&command.args(["switching", "--config"]).arg(&config).output().unwrap())
    };
    let carry = |vm: &str| {
        let manifest = asked.manifest(&[(vm, "")]);
        let text = std::fs::read_to_string(&config).unwrap();
        let text = text.split("[manifest]").next().unwrap().trim_end().to_owned();
        std::fs::write(&config, format!("{text}\n[manifest]\npath = \"{manifest}\"\n")).unwrap();
    };
    carry("one");
    assert_eq!(switch(), (0, String::new(), String::new()), "nobody has seen it");
    for vm in ["one", "two"] {
        asked.ok(&["apply", &asked.manifest(&[(vm, "")])]);
    }
    assert_eq!(switch(), (0, String::new(), String::new()), "it is the head");
    carry("one");
    let (code, out, err) = switch();
    assert_eq!((code, &*out), (0, ""));
    assert!(err.contains("blixard manifest accept alpha"), "{err}");
    let head = std::fs::read(asked.manifest(&[("two", "")])).unwrap();
    let head = Manifest::parse(&head).unwrap().hash().to_string();
    std::fs::write(asked.host.dir.path().join("run/offered"), head).unwrap();
    carry("one");
    assert_eq!(switch(), (0, String::new(), String::new()), "this host brings it back");
}
