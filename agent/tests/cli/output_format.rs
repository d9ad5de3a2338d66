//! `-o json` and `-o wide`.

use blixard_testkit::agents::Host;
use serde_json::Value;

use super::{expect_error, run};

#[tokio::test(flavor = "multi_thread")]
async fn the_output_option_selects_json_or_the_wide_layout() {
    let [alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    agent.wait_for_status("a registered host", |status| status.nodes.iter().any(|node| node.worker.is_some())).await;
    let socket = alpha.dir.path().join("run/api.sock");
    let stdout = |arguments: &[&str]| run(&[arguments, &["--socket", socket.to_str().unwrap()]].concat()).1;

    let address = alpha.address.to_string();
    let narrow = stdout(&["status"]);
    assert!(narrow.contains("alpha") && narrow.lines().all(|line| line.chars().count() <= 80), "{narrow}");
    assert!(!narrow.contains(&address), "{narrow}");
    assert!(stdout(&["status", "-o", "wide"]).contains(&address));
    assert_eq!(stdout(&["vm", "ls", "-o", "json"]), stdout(&["vm", "ls", "--json"]));
    assert_eq!(stdout(&["vm", "ls", "--output=json"]), "{\"vms\":[]}\n");
    agent.stop().await;
}

#[test]
fn errors_are_json_with_the_output_option() {
    for (arguments, code) in [
        (&["status", "-o", "json", "--socket", "/nonexistent"][..], "agent-unreachable"),
        (&["status", "-o", "json", "--unknown"], "usage"),
    ] {
        let (status, _, stderr) = run(arguments);
        let error: Value = serde_json::from_str(&stderr).expect(&stderr);
        assert_eq!((status, error["code"].as_str()), (2, Some(code)));
    }
    assert!(expect_error(&["status", "-o", "yaml"], 2).contains("json, wide"));
}
