//! Keeps the lists of states in `api.proto`, `docs/reference/json.md` and the web UI in step with the enums.

use std::collections::BTreeSet;
use std::path::Path;

use blixard_proto::api::{Instance, Node};
use blixard_proto::state::{
    Availability, InstanceState, JobState, Label, LeaseState, MemberRole, MigrationPhase, RolloutPhase, ShutdownPhase,
    StandbyPurpose, SyncState, TaskState, TokenState, VolumeOperation, VolumeState,
};

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path)
}

fn labels<T: Label>() -> BTreeSet<&'static str> {
    let labels: BTreeSet<_> = T::ALL.iter().map(|value| value.label()).collect();
    assert_eq!(labels.len(), T::ALL.len(), "duplicate label in {labels:?}");
    labels
}

/// Returns the text between the first `start` and the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    text.split_once(start).expect(start).1.split_once(end).expect(end).0
}

fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('"').skip(1).step_by(2)
}

#[test]
fn the_comments_in_api_proto_list_every_state() {
    let proto = read("api.proto");
    for (message, field, expected) in [
        ("Instance", "state", labels::<InstanceState>()),
        ("Node", "role", labels::<MemberRole>()),
        ("Node", "availability", labels::<Availability>()),
        ("Node", "lease", labels::<LeaseState>()),
        ("Volumes", "state", labels::<VolumeState>()),
        ("VolumeJob", "state", labels::<JobState>()),
        ("VolumeJobSpec", "operation", labels::<VolumeOperation>()),
        ("Standby", "purpose", labels::<StandbyPurpose>()),
        ("Standby", "state", labels::<SyncState>()),
        ("Task", "state", labels::<TaskState>()),
        ("Rollout", "state", labels::<RolloutPhase>()),
        ("Token", "state", labels::<TokenState>()),
    ] {
        let before = between(&proto, &format!("message {message} {{"), &format!("string {field} ="));
        let comment = before.rsplit_once(';').expect("the field is not the first").1;
        let words = comment.split(['(', ')']).step_by(2).flat_map(|list| list.split([' ', '\n', ',', '.', '/']));
        let listed: BTreeSet<_> = words.filter(|word| !["", "or"].contains(word)).collect();
        assert_eq!(listed, expected, "{message}.{field}");
    }
}

#[test]
fn the_json_reference_lists_every_state() {
    let page = read("../../docs/reference/json.md");
    for (heading, field, expected) in [
        ("Instance", "state", labels::<InstanceState>()),
        ("Instance", "migration.phase", labels::<MigrationPhase>()),
        ("Host", "role", labels::<MemberRole>()),
        ("Host", "availability", labels::<Availability>()),
        ("Host", "lease", labels::<LeaseState>()),
        ("Standby", "purpose", labels::<StandbyPurpose>()),
        ("Standby", "state", labels::<SyncState>()),
        ("Update", "state", labels::<RolloutPhase>()),
        ("Volume job", "state", labels::<JobState>()),
        ("`blixard status`", "shutdown", labels::<ShutdownPhase>()),
        ("Volumes", "volumes[].state", labels::<VolumeState>()),
        ("Tasks", "tasks[].state", labels::<TaskState>()),
        ("`blixard token ls`", "tokens[].state", labels::<TokenState>()),
    ] {
        let (_, section) = page.split_once(&format!("# {heading}\n")).expect(heading);
        let listed: BTreeSet<_> = quoted(between(section, &format!("| `{field}` |"), "\n")).collect();
        assert_eq!(listed, expected, "{heading}: {field}");
    }
}

/// Returns the keys of a JavaScript object that has one entry per line.
fn keys<'a>(script: &'a str, name: &str) -> BTreeSet<&'a str> {
    let entries = between(script, &format!("const {name} = {{\n"), "};").lines();
    entries.map(|line| line.split_once(':').expect(line).0.trim().trim_matches('"')).collect()
}

#[test]
fn the_web_ui_describes_every_rollout_state_and_only_existing_instance_states() {
    assert_eq!(keys(&read("../daemon/ui/overview.js"), "ROLLOUTS"), labels::<RolloutPhase>());
    let script = read("../daemon/ui/instance.js");
    let mut described = keys(&script, "HEALTH");
    // The web UI derives this state from a running instance's `is_in_crash_loop`.
    assert!(described.remove("crash loop") && read("../daemon/ui/health.js").contains(r#"? "crash loop" :"#));
    assert!(described.is_subset(&labels::<InstanceState>()), "{described:?}");
}

#[test]
fn the_web_ui_highlights_exactly_the_instance_states_that_are_down() {
    let script = read("../daemon/ui/health.js");
    let tones = between(&script, "const TONES = {};", "}))");
    let highlighted = ["busy: \"", "bad: \""].map(|tone| between(tones, tone, "\"")).join(" ");
    for state in InstanceState::ALL {
        assert_eq!(highlighted.split(' ').any(|word| word == state.label()), state.is_down(), "{state}");
    }
}

#[test]
fn the_web_ui_compares_fields_only_with_existing_states() {
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../daemon/ui")).unwrap();
    let paths = files.map(|file| file.unwrap().path()).filter(|path| path.extension().is_some_and(|end| end == "js"));
    let scripts: String = paths.map(|path| std::fs::read_to_string(path).unwrap()).collect();
    let scripts = scripts.replace("!==", "===").replace("rollout.state", "rollout phase");
    for (field, known) in [
        ("state", labels::<InstanceState>()),
        ("rollout phase", labels::<RolloutPhase>()),
        ("availability", labels::<Availability>()),
        ("lease", labels::<LeaseState>()),
    ] {
        let comparison = format!("{field} === \"");
        let compared: BTreeSet<_> =
            scripts.split(&comparison).skip(1).filter_map(|rest| rest.split('"').next()).collect();
        assert!(!compared.is_empty() && compared.is_subset(&known), "{field}: {compared:?}");
    }
}

#[test]
fn availability_has_the_same_labels_in_the_api_and_in_messages() {
    for availability in Availability::ALL {
        assert_eq!(availability.label(), availability.to_string());
    }
}

#[test]
fn a_state_from_a_newer_agent_is_treated_conservatively() {
    let instance = |state: &str| Instance { state: state.to_owned(), ..Instance::default() };
    assert_eq!((instance("migrating").state(), instance("migrating").is_down()), (None, true));
    assert_eq!((instance("paused").state(), instance("paused").is_down()), (Some(InstanceState::Paused), false));
    let node = |role: &str| Node { role: role.to_owned(), ..Node::default() };
    assert_eq!(["witness", "follower"].map(|role| node(role).is_voter()), [false, true]);
}
