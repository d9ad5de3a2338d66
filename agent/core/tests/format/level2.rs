//! Golden encoding of level 2: entries that use its features, and the resulting rows.

use blixard_model::command::{Command, InstancePhase, LogEntry, ManifestOrigin, VolumeDirectory};
use blixard_model::manifest::Manifest;
use blixard_model::runner_history::ChoiceNumber;
use blixard_model::types::{Exit, Generation, Level, NodeId, Timestamp};
use blixard_testkit::samples::{MANIFEST, entry, samples};

use super::{assert_golden_encoding, plain_report};

const SECOND: &str = include_str!("golden/2.txt");

/// One VM has volumes, which its host reports. Another has exited permanently and is removed from its host.
fn log() -> Vec<LogEntry> {
    let node = NodeId(1);
    let generation = Generation(1);
    let changed = MANIFEST
        .replace(r#""version": 1,"#, r#""version": 1, "cluster": { "adopt": "most-hosts" },"#)
        .replace(r#""restart": "always""#, r#""restart": "never", "kvm": false"#)
        .replace(r#""diskMiB": 100"#, r#""diskMiB": 100, "hotplugMiB": 64"#);
    let manifest = Manifest::parse(changed.as_bytes()).expect("the manifest is valid");
    let instance = |name: &str| name.parse().expect("an instance");
    let report = |phase| Command::Report { node, vms: vec![plain_report("web-0", phase)], tasks: vec![] };
    let directory = |name: &str, since| VolumeDirectory {
        name: name.to_owned(),
        since: Generation(since),
        written: Timestamp(7),
        abandoned: false,
        ..VolumeDirectory::default()
    };
    let directories = vec![directory("db-0", 1), directory("old-0", 0)];
    let new = [
        Command::RaiseLevel { level: Level(2) },
        Command::OfferManifest {
            manifest,
            from: ManifestOrigin::Host {
                node,
                activated: true,
                authority: false,
                carried: 3,
                number: ChoiceNumber::default(),
            },
        },
        Command::Place { instance: instance("db-0"), node, generation },
        Command::Place { instance: instance("web-0"), node, generation },
        Command::ReportVolumes { node, directories },
        report(InstancePhase::Ended(Exit::Exited(0))),
        Command::Unplace { instance: instance("web-0"), generation, to: None },
        report(InstancePhase::Stopped),
    ];
    samples().into_iter().take(2).chain(new.map(entry)).collect()
}

#[test]
fn level_2_encoding_is_stable() {
    assert_golden_encoding(SECOND, Level(2), 2, &log());
}
