//! Golden encoding of level 5: live updates, set per VM and per cluster; a pinned VM with host requirements and an
//! address; backup times; and a guest's saved files.

use blixard_model::command::{Command, LogEntry, SavedFiles, VolumeDirectory};
use blixard_model::manifest::Manifest;
use blixard_model::types::{Generation, Level, NodeId, Timestamp};
use blixard_testkit::samples::{MANIFEST, entry, offer, samples};

use super::assert_golden_encoding;

const NETWORKS: &str = r#"{ "default": ["10.0.0.1-10.0.0.9/24"] }"#;
const FIFTH: &str = include_str!("golden/5.txt");

fn log() -> Vec<LogEntry> {
    let manifest = |cluster: &str, vm: &str| {
        let json = MANIFEST
            .replace(
                r#""version": 1,"#,
                &format!(r#""version": 1, "cluster": {{ {cluster} }}, "networks": {NETWORKS},"#),
            )
            .replace(r#""restart": "always""#, &format!(r#""kvm": false{vm}"#));
        offer(Manifest::parse(json.as_bytes()).expect("the manifest is valid"))
    };
    let directory = VolumeDirectory {
        name: "db-0".to_owned(),
        backed_up: Timestamp(5),
        backup_due: Timestamp(9),
        ..VolumeDirectory::default()
    };
    let saved = SavedFiles { number: 2, archive: vec![1, 2, 3], refused_bytes: 0 };
    let mut registering = samples().remove(1).command;
    if let Command::RegisterNode { info, understands, .. } = &mut registering {
        *understands = Level(5);
        info.capabilities = ["bridge:br0".parse().expect("a need")].into();
    }
    let new = [
        Command::RaiseLevel { level: Level(5) },
        registering,
        manifest(
            "",
            r#", "updatePolicy": "live", "host": "node1", "uses": ["/persist"], "needs": ["bridge:br0"], "addresses": ["default"]"#,
        ),
        Command::Place { instance: "web-0".parse().expect("an instance"), node: NodeId(1), generation: Generation(1) },
        Command::SaveFiles { node: NodeId(1), instance: "web-0".parse().expect("an instance"), saved },
        manifest(r#""updatePolicy": "live""#, ""),
        Command::ReportVolumes { node: NodeId(1), directories: vec![directory] },
    ];
    samples().into_iter().take(2).chain(new.map(entry)).collect()
}

#[test]
fn level_5_encoding_is_stable() {
    assert_golden_encoding(FIFTH, Level(5), 1, &log());
}
