//! Text fits a terminal of 80 columns.

use std::collections::BTreeSet;

use blixard_proto::api as proto;
use prost::Message as _;

use super::agent_commands::Fixture;
use super::decode_output;
use super::plans::proxy::Proxy;

const LONG_NAME: &str = "customer-database-primary";

fn failed_job() -> Vec<u8> {
    let spec =
        proto::VolumeJobSpec { instance: format!("{LONG_NAME}-0"), operation: "backup".into(), ..<_>::default() };
    let job = proto::VolumeJob {
        id: "0123456789abcdef".into(),
        host: "alpha".into(),
        state: "failed".into(),
        message: "cannot write the backup: the repository has no space left for the volumes of this instance".into(),
        spec: Some(spec),
        ..<_>::default()
    };
    proto::ListVolumeJobsReply { jobs: vec![job] }.encode_to_vec()
}

fn words(text: &str) -> BTreeSet<&str> {
    text.split([' ', '\n', ';']).filter(|word| word.len() > 1 && word.chars().all(char::is_lowercase)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn text_is_fitted_to_80_columns_without_losing_a_word() {
    let fixture = Fixture::start().await;
    let nowhere = r#", "requires": { "zone": "a-zone-that-no-host-has" }"#;
    fixture.ok(&["apply", &fixture.manifest(&[(LONG_NAME, ""), ("stuck", nowhere)])]);
    fixture.ok(&["vm", "start", LONG_NAME, "--wait"]);
    let proxy = Proxy::with_responses(&fixture.host, |rpc| (rpc == "ListVolumeJobs").then(|| Ok(failed_job()))).await;
    let show = |line: &str| {
        let output = proxy.command(&line.split(' ').collect::<Vec<_>>()).env("COLUMNS", "80").output();
        let (_, out, err) = decode_output(&output.unwrap());
        out + &err
    };
    let fits = |text: &str| text.lines().all(|line| line.chars().count() <= 80);
    let explain = format!("explain {LONG_NAME}");
    for command in [
        "node ls",
        "vm ls",
        "vm show stuck",
        "volume jobs",
        "doctor",
        &explain,
        "what-if lose alpha",
        "node drain alpha --dry-run",
        "events",
    ] {
        let wide = show(&format!("{command} -o wide"));
        let fitted = show(command);
        assert!(fits(&fitted), "{command}:\n{fitted}");
        assert!(command == "doctor" || !fits(&wide), "{command} has nothing to fit:\n{wide}");
        assert!(words(&wide).is_subset(&words(&fitted)), "{command}:\n{wide}\n{fitted}");
    }
    assert_eq!(show("events --json"), fixture.ok(&["events", "--json"]));
}
