//! Problem codes in `blixard status`, and error codes on standard error.

use serde_json::{Value, json};

use super::agent_commands::Fixture;
use super::{expect_error, run};

/// Asserts that the command exits with `status` and prints only one line of JSON, to standard error. Returns the JSON.
fn json_error(arguments: &[&str], status: i32) -> Value {
    let (code, out, err) = run(arguments);
    assert_eq!((code, &*out, err.lines().count()), (status, "", 1), "{arguments:?}: {err}");
    serde_json::from_str(&err).unwrap_or_else(|error| panic!("{arguments:?}: {error}: {err}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_server_is_healthy_with_a_notice_and_an_error_precedes_the_notice() {
    let fixture = Fixture::start().await;
    fixture.agent.wait_until_healthy().await;
    let text = fixture.ok(&["status"]);
    assert!(text.contains("healthy") && text.contains("\n  notice no-redundancy: the loss of the only"), "{text}");
    assert!(text.contains("\n    hint: for redundancy, run three servers"), "{text}");
    let status: Value = serde_json::from_str(&fixture.ok(&["status", "--json"])).unwrap();
    assert_eq!((&status["healthy"], &status["problems"]), (&json!(true), &json!([])));
    assert_eq!(status["problemDetails"][0]["subject"], json!({ "kind": "cluster", "name": null }));

    fixture.ok(&["apply", &fixture.manifest(&[("big", r#", "memoryOverheadMiB": 8000"#)])]);
    let (code, out, _) = fixture.run(&["status", "--json"]);
    let status: Value = serde_json::from_str(&out).unwrap();
    let [error, notice] = &status["problemDetails"].as_array().unwrap()[..] else { panic!("{out}") };
    assert_eq!((code, &status["healthy"], &notice["code"]), (1, &json!(false), &json!("no-redundancy")));
    assert_eq!((&error["code"], &error["severity"]), (&json!("instance-pending"), &json!("error")));
    assert_eq!(error["subject"], json!({ "kind": "instance", "name": "big-0" }));
    let line = format!("{}; hint: {}", error["message"].as_str().unwrap(), error["hint"].as_str().unwrap());
    assert_eq!(status["problems"], json!([line]));

    let (code, _, err) = fixture.run(&["node", "cordon", "beta", "--json"]);
    assert_eq!((code, &serde_json::from_str::<Value>(&err).unwrap()["code"]), (1, &json!("not-found")));
}

#[test]
fn a_connection_error_has_the_same_message_and_hint_as_text_and_as_json() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("api.sock").display().to_string();
    let error = json_error(&["vm", "ls", "--json", "--socket", &socket], 2);
    assert_eq!(error["code"], "agent-unreachable");
    let message = error["message"].as_str().unwrap();
    let hint = error["hint"].as_str().unwrap();
    assert!(message.ends_with("(os error 2)"), "the cause precedes the hint: {message}");
    assert_eq!(expect_error(&["vm", "ls", "--socket", &socket], 2), format!("error: {message}\nhint: {hint}\n"));
}

#[test]
fn usage_errors_are_json_with_the_json_option() {
    for (arguments, message, hint) in [
        (&["status", "--json", "--wach"] as &[_], "unexpected argument '--wach'", "--watch"),
        (&["vm", "show", "--json"], "required arguments were not provided: <", "--help"),
        (&["restart", "web", "--json"], "unknown command `restart`", "`blixard vm restart`"),
        (&["status", "--json", "--host", "alpha"], "--host must come before the command", "blixard --host"),
    ] {
        let error = json_error(arguments, 2);
        assert_eq!(error["code"], "usage");
        assert!(error["message"].as_str().unwrap().contains(message), "{error}");
        assert!(error["hint"].as_str().unwrap().contains(hint), "{error}");
    }
    expect_error(&["status", "--", "--json"], 2);
    let (code, out, _) = run(&["status", "--json", "--help"]);
    assert!(code == 0 && out.contains("Usage:"), "{out}");
}
