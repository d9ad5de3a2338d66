//! Endless or oversized input is refused briefly, and control characters never reach the terminal.

use blixard_model::untrusted::is_control;
use serde_json::{Value, json};

use super::agent_commands::Fixture;
use super::{expect_error, write};

const HOSTILE: &str = "a\u{1b}[31m\u{7}\r\u{7f}\u{9b}\u{202e}\nforged";

fn assert_harmless(text: &str) {
    assert!(!text.contains(|character| character != '\n' && is_control(character)), "{text:?}");
    assert!(!text.contains("\nforged"), "{text:?}");
}

#[test]
fn endless_files_are_refused_at_their_limit() {
    for arguments in [
        &["check-manifest", "/dev/zero"][..],
        &["check-config", "/dev/zero"],
        &["--host", "127.0.0.1:1", "--identity", "/dev/zero", "status"],
    ] {
        let (code, _, error) = super::run(arguments);
        assert!(code > 0 && error.contains("/dev/zero: too large, but the limit is"), "{error}");
    }
}

#[test]
fn a_huge_list_is_refused_within_a_gibibyte() {
    let dir = tempfile::tempdir().unwrap();
    let json = format!(r#"{{"version":1,"vms":{{"web":{{"uses":[{}"a"]}}}}}}"#, r#""a","#.repeat(25_000_000));
    let mut limited = std::process::Command::new("sh");
    limited.args(["-c", r#"ulimit -v 1048576 && exec "$@""#, "sh", env!("CARGO_BIN_EXE_blixard"), "check-manifest"]);
    let (code, _, error) = super::decode_output(&limited.arg(write(dir.path(), "huge.json", json)).output().unwrap());
    assert!(code == 1 && error.contains("vms.web.uses: too large, but the limit is"), "{error}");
}

#[test]
fn a_manifest_is_read_as_editors_save_it() {
    let dir = tempfile::tempdir().unwrap();
    let json = "{ \"version\": 1,\r\n\"vms\": {} }\r\n";
    let marked = format!("\u{feff}{json}");
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    let check = |bytes: &[u8]| super::run(&["check-manifest", &write(dir.path(), "manifest.json", bytes)]);

    let plain = check(json.as_bytes());
    assert_eq!(plain.0, 0, "{plain:?}");
    assert_eq!(check(marked.as_bytes()), plain);
    assert_eq!(check(&utf16(&marked)), plain);
    assert!(check(&utf16(json)).2.contains("save it as UTF-8"));
}

#[test]
fn errors_about_a_config_or_an_argument_are_short_and_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let long = "x".repeat(100_000);
    let labels: Vec<_> = (0..257).map(|number| format!("k{number} = 'v'")).collect();
    for (line, expected) in [
        (format!("labels = {{ {} }}", labels.join(", ")), "node.labels: 257 labels"),
        (format!("labels.zone = '{long}'"), "node.labels.zone: 100000 bytes"),
        (format!("data_dir = '/{long}'"), "node.data_dir: 100001 bytes"),
        (format!("{long} = 1"), "a key of node"),
        (format!("listen = [{}]", "1,".repeat(1001)), "node.listen: 1001 entries"),
        (format!("role = {long}"), "line 3"),
        (r#""a\u001b[2J\u202e" = 1"#.to_owned(), "unknown field"),
        ("\u{1b}[2J = 1".to_owned(), "line 3"),
    ] {
        let text = format!("[node]\nname = 'a'\n{line}\n[cluster]\nservers = ['a@10.0.0.1:1']\nsecret_file = '/s'\n");
        let error = expect_error(&["check-config", &write(dir.path(), "config.toml", text)], 1);
        assert!(error.contains(expected) && error.len() < 2000, "{expected}: {error}");
        assert_harmless(&error);
    }
    for name in [&long, HOSTILE] {
        let error = expect_error(&["vm", "create", "web", "--vcpus", name], 2);
        assert!(error.len() < 2000, "{error}");
        assert_harmless(&error);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_and_task_arguments_are_escaped_in_text_and_keep_their_value_in_json() {
    let fixture = Fixture::start().await;
    let fields = format!(r#", "requires": {}, "uses": {}"#, json!({ HOSTILE: HOSTILE }), json!([HOSTILE]));
    let manifest = fixture.manifest(&[("web", &fields)]);
    assert_harmless(&fixture.run(&["plan", &manifest]).1);
    fixture.ok(&["apply", &manifest]);
    assert_eq!(fixture.run(&["task", "run", "--memory", "32M", "--", "echo", HOSTILE]).0, 0);
    for command in ["status", "vm ls -o wide", "vm show web", "explain web", "events", "task ls", "status --json"] {
        let (_, out, err) = fixture.run(&command.split(' ').collect::<Vec<_>>());
        assert!(!out.is_empty(), "{command}: {err}");
        assert_harmless(&(out + &err));
    }
    assert!(fixture.ok(&["explain", "web"]).contains("forged"), "the label is shown");
    let tasks = fixture.ok(&["task", "ls", "--json"]);
    assert_harmless(&tasks);
    let tasks: Value = serde_json::from_str(&tasks).unwrap();
    assert!(tasks.to_string().contains(&json!(HOSTILE).to_string()), "{tasks}");
}
