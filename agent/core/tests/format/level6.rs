//! Golden encoding of level 6: users, a request's audit record and trace, and port faults.

use blixard_model::command::{AuditAction, Command, LogEntry, RequestIdentity, TraceParent, User};
use blixard_model::manifest::Manifest;
use blixard_model::types::{ClientId, Hash, Level, Timestamp, UserRole};
use blixard_testkit::samples::{MANIFEST, entry, offer, samples};

use super::assert_golden_encoding;

const SIXTH: &str = include_str!("golden/6.txt");

fn log() -> Vec<LogEntry> {
    let add = |role: UserRole| {
        let certificate = Hash::of(role.as_str().as_bytes());
        let password = Hash::of(&[role as u8]);
        let user =
            User { role, certificate, password, expires: Timestamp(9), vms: <_>::default(), creator: String::new() };
        Command::AddUser { name: role.as_str().parse().expect("a name"), user }
    };
    let action = AuditAction {
        user: "root@node1".to_owned(),
        description: "do it".to_owned(),
        instance: "web-0".parse().ok(),
        vm: "web".parse().ok(),
        node: "node1".parse().ok(),
    };
    let trace = Some(TraceParent { trace: [1; 16], span: [2; 8] });
    let request =
        Some(RequestIdentity { action: Some(Box::new(action)), trace, ..RequestIdentity::new(ClientId(3), 1, 1, 40) });
    let ordered =
        LogEntry { request, ..entry(offer(Manifest::parse(MANIFEST.as_bytes()).expect("the manifest is valid"))) };
    let mut faulty = samples().swap_remove(1);
    let Command::RegisterNode { understands, info, .. } = &mut faulty.command else { panic!("{faulty:?}") };
    *understands = Level(6);
    info.port_faults = vec!["it is taken".to_owned()];
    let new = [
        Command::RaiseLevel { level: Level(6) },
        add(UserRole::Viewer),
        add(UserRole::Operator),
        add(UserRole::Admin),
        Command::RemoveUser { name: "viewer".parse().expect("a name") },
        Command::RecordAction,
    ];
    samples().into_iter().take(2).chain(new.map(entry)).chain([ordered, faulty]).collect()
}

#[test]
fn level_6_encoding_is_stable() {
    assert_golden_encoding(SIXTH, Level(6), 2, &log());
}
