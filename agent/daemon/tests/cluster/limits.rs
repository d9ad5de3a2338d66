//! Oversized requests never reach the log, and `BringRunner` accepts only runners of VMs.

use blixard_proto::api as proto;
use blixard_testkit::agents::{Api, Host, manifest, runner, wait_for};
use tonic::{Code, Status};

use super::events::history;
use super::{apply, start, wait_for_join_error, wait_for_running, wait_for_servers};

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_field_of_a_request_is_named_and_not_quoted() {
    let hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    let mut client = agent.client().await;
    let long = || "x".repeat(1 << 20);
    let spec = format!(
        r#"{{ "runners": ["{}"], "system": "{}", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 1 }}"#,
        runner("web-0"),
        long()
    );
    let put = proto::PutVmRequest { name: "web".to_owned(), json: spec.into_bytes(), ..Default::default() };
    let reboots = proto::BeginRebootsRequest { nodes: vec!["alpha".to_owned(); 10_001], ..<_>::default() };
    for (field, result) in [
        ("vms.web.system", client.put_vm(put).await.map(drop)),
        (
            "from",
            client
                .apply(proto::ManifestRequest { json: manifest(&[]), from: long(), ..<_>::default() })
                .await
                .map(drop),
        ),
        ("vm", client.explain(proto::ExplainRequest { vm: long(), ..Default::default() }).await.map(drop)),
        ("node", client.accept_manifest(proto::AcceptManifestRequest { node: long() }).await.map(drop)),
        ("node", client.foresee_loss(proto::ForeseeLossRequest { node: long() }).await.map(drop)),
        ("nodes", client.begin_reboots(reboots).await.map(drop)),
    ] {
        let error = result.unwrap_err();
        let message = error.message();
        assert!(message.starts_with(&format!("{field}: ")) && message.contains("the limit is"), "{message}");
        assert!(message.len() < 200, "{message}");
    }
}

async fn bring(through: &Api, host: &str, name: &str) -> Result<(), Status> {
    let request = proto::BringRunnerRequest { host: host.to_owned(), runner: runner(name), updates: None };
    through.client().await.bring_runner(request).await?.into_inner().message().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_runners_of_vms_are_fetched_and_each_fetch_is_audited() {
    let mut hosts = Host::uninitialised(["alpha", "beta"]);
    for host in &mut hosts {
        host.servers.truncate(1);
    }
    hosts[1].role = "worker";
    hosts[1].zone = "b";
    let [server, worker] = hosts.each_ref().map(Host::start);
    wait_for_servers(&worker, 1, 2).await;
    // The worker does not know this VM, because it runs on the server.
    let first = String::from_utf8(manifest(&[("web", r#", "requires": { "zone": "a" }"#)])).unwrap();
    apply(&server, first.clone().into_bytes()).await.unwrap();
    wait_for_running(&server, 1).await;
    apply(&server, first.replace("web-0", "next-0").into_bytes()).await.unwrap();
    for (through, host) in [(&server, "alpha"), (&server, "beta"), (&worker, "alpha"), (&worker, "beta")] {
        let refused = bring(through, host, "other-0").await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
        assert!(refused.message().contains("not a runner of a declared VM"), "{refused}");
        bring(through, host, "next-0").await.unwrap();
        bring(through, host, "web-0").await.expect("a rollback needs the previous runner");
    }
    wait_for("one audit event per fetch", async || {
        let mut events = history(&server, 0).await;
        events.retain(|event| event.reason.contains("fetch the runner") && event.person.contains('@'));
        if events.len() == 8 { Ok(()) } else { Err(format!("{events:?}")) }
    })
    .await;
    apply(&server, manifest(&[])).await.unwrap();
    wait_for_running(&server, 0).await;
    bring(&worker, "beta", "next-0").await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn both_hosts_name_a_byte_order_mark_in_one_secret() {
    let mut hosts = Host::uninitialised(["alpha", "beta"]);
    hosts[1].secret = format!("\u{feff}{}", hosts[0].secret).leak();
    let [alpha, beta] = hosts.each_ref().map(Host::start);
    for host in [&alpha, &beta] {
        wait_for_join_error(host, &["did not prove knowledge of the cluster secret", "byte-order mark"]).await;
    }
}
