//! Tests the API over its Unix socket: responses and error codes.

use blixard_daemon::agent::Control;
use blixard_model::limits;
use blixard_proto::api as proto;
use blixard_testkit::agents::{Host, manifest, runner, wait_for};
use tokio_stream::StreamExt as _;
use tonic::Code;

fn request(json: impl Into<Vec<u8>>) -> proto::ManifestRequest {
    proto::ManifestRequest { json: json.into(), from: "a test".to_owned(), ..<_>::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_manifest_is_an_invalid_argument_with_its_json_path() {
    let [alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    let mut client = agent.client().await;
    let web = |more: &str| manifest(&[("web", more)]);
    for (json, text) in [
        (b"not json".to_vec(), "line 1"),
        (web(r#", "memory": 7"#), "vms.web.memory"),
        (web(r#", "diskMiB": "much""#), "vms.web.diskMiB"),
        (manifest(&[("../x", "")]), "../x"),
        (manifest(&[("web", ""), ("web", "")]), "web"),
        (br#"{ "version": 2, "vms": {} }"#.to_vec(), "version 2"),
        (web(&format!(r#", "memoryOverheadMiB": {}"#, u64::MAX)), "vms.web"),
    ] {
        for refused in [client.apply(request(json.clone())).await.err(), client.plan(request(json)).await.err()] {
            let refused = refused.expect(text);
            assert_eq!(refused.code(), Code::InvalidArgument, "{text}: {refused}");
            assert!(refused.message().contains(text), "{text}: {refused}");
        }
    }
    let heads = client.list_manifests(proto::ListManifestsRequest::default()).await.unwrap().into_inner().heads;
    assert_eq!(heads, [], "no manifest was applied");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_message_is_refused_and_the_agent_keeps_running() {
    let [alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    for bytes in [limits::MANIFEST_FILE.max + 1, limits::MANIFEST_REQUEST.max + 1] {
        let refused = agent.client().await.apply(request(vec![b' '; bytes])).await.unwrap_err();
        assert!([Code::OutOfRange, Code::InvalidArgument].contains(&refused.code()), "{refused}");
        assert!(refused.message().contains("the limit is"), "{refused}");
    }
    let explain = proto::ExplainRequest { vm: "a".repeat(limits::REQUEST.max), ..Default::default() };
    assert_eq!(agent.client().await.explain(explain).await.unwrap_err().code(), Code::OutOfRange);
    // The largest request that the API accepts is rejected by the limit of its field.
    let command = vec!["a".repeat(limits::REQUEST.max - 1000)];
    let task = proto::RunTaskRequest { command, cpus: 1, memory_mib: 1, ..Default::default() };
    let refused = agent.client().await.run_task(task).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    assert!(refused.message().contains("65536 bytes"), "{refused}");
    agent.wait_until_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_status_watch_streams_changes_until_the_agent_stops() {
    let [alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    let mut client = agent.client().await;
    let mut watched = client.watch_status(proto::StatusRequest::default()).await.unwrap().into_inner();
    let first = watched.next().await.expect("the first reply arrives immediately").unwrap();
    assert_eq!((first.instances, first.cluster.unwrap().confirmed), (Vec::new(), true));
    client.apply(request(manifest(&[("web", "")]))).await.unwrap();
    for restarts in [0, 1] {
        wait_for("a reply in which web-0 runs", async || {
            let reply = watched.next().await.expect("the agent is running").unwrap();
            let runs = |vm: &proto::Instance| (&*vm.state, vm.restarts) == ("running", restarts);
            if reply.instances.iter().any(runs) { Ok(()) } else { Err(format!("{:?}", reply.instances)) }
        })
        .await;
        // A unit that changes state on its own also triggers an update.
        alpha.units.change(|held| held.observed.vms.values_mut().for_each(|vm| vm.restarts = 1));
    }
    assert_eq!(alpha.units.state().requests, ["start web-0"]);
    agent.stop().await;
    wait_for("the end of the stream", async || match watched.next().await {
        None | Some(Err(_)) => Ok(()),
        Some(Ok(_)) => Err("another reply".to_owned()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_waits_while_the_agent_starts() {
    let [alpha] = Host::uninitialised(["alpha"]);
    for start in 0..3 {
        let agent = alpha.start();
        agent
            .client()
            .await
            .apply(request(manifest(&[("web", "")])))
            .await
            .unwrap_or_else(|error| panic!("{start}: {error}"));
        agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_has_not_joined_reports_what_it_waits_for() {
    let [alpha, beta, _gamma] = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agent = beta.start();
    let mut client = agent.client().await;
    let refused = wait_for("the servers that are missing", async || {
        let refused = client.status(proto::StatusRequest::default()).await.unwrap_err();
        let text = refused.message();
        if text.contains("alpha") && text.contains("gamma") { Ok(refused) } else { Err(text.to_owned()) }
    })
    .await;
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("not a member yet"), "{refused}");
    assert_eq!(client.apply(request(manifest(&[]))).await.unwrap_err().code(), Code::Unavailable);
    // There is nothing to reload yet, and a reload must not stop the agent.
    agent.send(Control::Reload).await;
    // The first server in the list completes a majority.
    let first = alpha.start();
    first.wait_for_status("both hosts", |status| status.nodes.len() == 2).await;
    agent.wait_for_status("both hosts", |status| status.nodes.len() == 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_objects_are_not_found_and_failed_preconditions_give_a_reason() {
    let [alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    let mut client = agent.client().await;
    let refused =
        client.explain(proto::ExplainRequest { vm: "nope".to_owned(), ..Default::default() }).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound);
    assert!(refused.message().contains("nope") && refused.message().contains("vm ls"), "{refused}");

    for node in ["", "alpha"] {
        let accept = proto::AcceptManifestRequest { node: node.to_owned() };
        let refused = client.accept_manifest(accept).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert!(refused.message().contains("pending"), "{refused}");
    }
    let back = proto::RollBackManifestRequest { from: "a test".to_owned() };
    let refused = client.roll_back_manifest(back).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("no earlier manifest"), "{refused}");
    assert_eq!(refused.metadata().get(proto::ERROR_CODE).unwrap(), "no-earlier-manifest");

    let empty = proto::RunTaskRequest { command: vec![], cpus: 1, memory_mib: 1, ..Default::default() };
    assert_eq!(client.run_task(empty).await.unwrap_err().code(), Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_accepts_a_vm_name_or_an_instance_name() {
    let [alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    let mut client = agent.client().await;
    let vms = manifest(&[("we", ""), ("web", ""), ("web-0", ""), ("web-00", "")]);
    client.apply(request(vms)).await.unwrap();
    for (name, wanted) in [("web", vec!["web-0"]), ("web-0", vec!["web-0", "web-0-0"]), ("web-00-0", vec!["web-00-0"])]
    {
        let request = proto::ExplainRequest { vm: name.to_owned(), ..Default::default() };
        let explained = client.explain(request).await.unwrap().into_inner().instances;
        let text: Vec<_> = explained.into_iter().map(|one| one.instance.unwrap().name).collect();
        assert_eq!(text, wanted, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_lists_changes_without_applying_them() {
    let [alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    let mut client = agent.client().await;
    client.apply(request(manifest(&[("db", ""), ("mail", ""), ("web", "")]))).await.unwrap();
    agent.wait_until_healthy().await;
    let next = manifest(&[("mail", r#", "diskMiB": 1"#), ("web", ""), ("wiki", "")]);
    let plan = client.plan(request(next.clone())).await.unwrap().into_inner();
    let planned: Vec<_> = plan.planned.iter().map(|planned| (&*planned.instance, &*planned.action)).collect();
    assert_eq!((planned, plan.unchanged), (vec![("db-0", "stop"), ("mail-0", "update"), ("wiki-0", "start")], 1));
    let running = |name: &str| {
        let held = alpha.units.state();
        held.observed.vms.keys().any(|instance| instance.to_string() == name)
    };
    assert!(running("db-0") && !running("wiki-0"));

    client.apply(request(next)).await.unwrap();
    agent
        .wait_for_status("three VMs", |status| status.problems.is_empty() && !running("db-0") && running("wiki-0"))
        .await;
    let runners = alpha
        .units
        .state()
        .observed
        .vms
        .values()
        .map(|vm| vm.installed.clone().unwrap().runner.to_string())
        .collect::<Vec<_>>();
    assert_eq!(runners, ["mail-0", "web-0", "wiki-0"].map(runner));
}
