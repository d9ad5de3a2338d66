//! What one host observes appears in the status of the others.

use blixard_host::files::space::Space;
use blixard_proto::api::{ExplainRequest, Problem, StatusReply};
use blixard_testkit::agents::{Api, Host, manifest, wait_for};

use super::{apply, start, wait_for_running};

async fn wait_for_problem(api: &Api, code: &str) -> Problem {
    let find = |status: &StatusReply| status.problem_details.iter().find(|problem| problem.code == code).cloned();
    find(&api.wait_for_status(code, |status| find(status).is_some()).await).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nearly_full_disk_is_a_notice_even_if_it_cannot_be_measured_after_a_restart() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    hosts[1].units.state().space = Some(Space { bytes: 100 << 20, free_bytes: 2 << 20, ..Space::default() });
    let [alpha, beta, _gamma] = start(&hosts).await;
    let problem = wait_for_problem(&alpha, "disk-space-low").await;
    assert!(problem.message.ends_with("/data on beta is 98 % full, with 2 MiB free"), "{}", problem.message);
    assert_eq!((problem.is_error(), &*problem.reporter), (false, "beta"));

    let stored = hosts[1].dir.path().join("data/low-space.json");
    wait_for("the stored warning", async || stored.metadata().map_err(|error| error.to_string())).await;
    beta.stop().await;
    hosts[1].units.state().space = None;
    assert_eq!(wait_for_problem(&hosts[1].start(), "disk-space-low").await, problem);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listed_server_is_an_error_until_it_joins() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma", "delta"]);
    let agents: Vec<_> = hosts[..3].iter().map(Host::start).collect();
    let lacks_only_delta = |status: &StatusReply| matches!(&status.problems[..], [only] if only.starts_with("delta is listed in cluster.servers on alpha"));
    agents[0].wait_for_status("the missing server", lacks_only_delta).await;
    let _delta = hosts[3].start();
    agents[0].wait_until_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_without_its_default_bridge_gets_only_vms_that_do_not_need_it() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    hosts[1].tables = "[vms]\nbridge = \"br-none\"\n".to_owned();
    let [alpha, _beta, _gamma] = start(&hosts).await;
    let vms = [("bridged", r#", "placement": {"preferredHosts": ["alpha"]}"#), ("plain", r#", "host": "beta""#)];
    apply(&alpha, manifest(&vms)).await.unwrap();
    wait_for_running(&alpha, 2).await;
    assert_eq!(wait_for_problem(&alpha, "bridge-missing").await.reporter, "beta");
    let mut client = alpha.client().await;
    wait_for("the reason against beta", async || {
        let request = ExplainRequest { vm: "bridged".to_owned(), ..ExplainRequest::default() };
        let reasons = client.explain(request).await.unwrap().into_inner().instances.remove(0).ineligible;
        let is_named = reasons.iter().any(|one| one.node == "beta" && one.reason == "lacks its default bridge");
        is_named.ok_or_else(|| format!("{reasons:?}"))
    })
    .await;
}
