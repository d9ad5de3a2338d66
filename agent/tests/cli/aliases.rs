//! Aliases and shortcuts for users of kubectl, incus and qm.

use blixard_model::types::Level;
use serde_json::Value;

use super::agent_commands::{Fixture, row};
use super::{expect_error, run};

/// Returns the canonical command and the raw values of its argument `id`.
fn parse(line: &str, id: &str) -> (String, Vec<String>) {
    let root = blixard::cli::command().get_matches_from(["blixard"].into_iter().chain(line.split(' ')));
    let levels: Vec<_> = std::iter::successors(root.subcommand(), |(_, matches)| matches.subcommand()).collect();
    let values = levels.last().unwrap().1.get_raw(id).unwrap().map(|value| value.to_str().unwrap().to_owned());
    (levels.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(" "), values.collect())
}

#[test]
fn synonyms_select_the_same_command() {
    let root = blixard::cli::command();
    for group in ["task", "manifest", "node", "token", "user"].map(|name| root.find_subcommand(name).unwrap()) {
        for synonyms in [&["ls", "list"][..], &["show", "info"], &["rm", "remove", "delete"]] {
            let find = |word| group.find_subcommand(word).map(clap::Command::get_name);
            assert!(synonyms.iter().all(|word| find(word) == find(&synonyms[0])), "{group} {synonyms:?}");
        }
    }
    assert_eq!(parse("exec web-0 -- uptime -p", "command"), ("ssh".into(), vec!["uptime".into(), "-p".into()]));
    assert_eq!(parse("logs web --tail 5", "lines"), ("logs".into(), vec!["5".into()]));
    assert_eq!(parse("host delete beta", "name"), ("node remove".into(), vec!["beta".into()]));
}

#[test]
fn version_needs_no_agent() {
    let first_line = concat!("blixard ", env!("CARGO_PKG_VERSION"), "\n");
    assert_eq!(run(&["--version"]).1, first_line);
    assert_eq!(run(&["version"]).1, format!("{first_line}feature level {}\n", Level::NEWEST));
    let json: Value = serde_json::from_str(&run(&["version", "--json"]).1).unwrap();
    assert_eq!(json["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(json["featureLevel"], Level::NEWEST.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn list_and_task_show_print_vms_and_one_task() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", "")])]);
    for list in ["list", "ls"] {
        assert!(fixture.ok(&[list]).contains("web-0"));
    }
    let submit = |name| fixture.ok(&["task", "run", "--name", name, "--memory", "64M", "--", "true"]);
    let id = submit("report");
    let other = submit("other");
    let text = fixture.ok(&["task", "show", "report"]);
    assert_eq!((row(&text, id.trim())[1], row(&text, "memory")[1]), ("report", "64"));
    assert!(!text.contains(other.trim()), "{text}");
    let json: Value = serde_json::from_str(&fixture.ok(&["task", "info", id.trim(), "--json"])).unwrap();
    assert!(json["tasks"][0]["name"] == "report" && json["tasks"][1].is_null(), "{json}");
    assert!(fixture.fails(&["task", "show", "absent"]).contains("absent"));
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_filtered_by_age() {
    let fixture = Fixture::start().await;
    assert!(fixture.ok(&["events", "--since", "1h"]).contains("joined"));
    assert!(!fixture.ok(&["events", "--since", "0s"]).contains("joined"));
    assert_eq!(fixture.run(&["events", "--since", "yesterday"]).0, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_reboot_requires_hosts_and_passes_them_to_the_rollout() {
    let fixture = Fixture::start().await;
    let (code, _, err) = fixture.run(&["node", "reboot"]);
    assert!(code == 2 && err.contains("<HOST>"), "{err}");
    assert_eq!(fixture.run(&["node", "reboot", ""]).0, 2);
    assert_eq!(fixture.fails(&["host", "reboot", "absent"]), fixture.fails(&["rollout", "reboot", "absent"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_backup_and_restore_match_the_top_level_commands() {
    let fixture = Fixture::start().await;
    let [file, config] = ["backup", "absent.toml"].map(|name| fixture.host.dir.path().join(name).display().to_string());
    assert!(fixture.ok(&["cluster", "backup", &file]).contains("verified"));
    let restore = ["cluster", "restore", &file, "--config", &config];
    assert_eq!(expect_error(&restore, 1), expect_error(&restore[1..], 1));
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    assert!(expect_error(&[&["--host", &address], &restore[..]].concat(), 1).contains("cannot run remotely"));
}
