//! Requests about an instance, which any host routes to the instance's host.

use std::time::{Duration, Instant};

use blixard_model::unit::Usage;
use blixard_proto::api::{MeasureReply, MeasureRequest, SetInstancePausedRequest};
use blixard_testkit::agents::{Api, Host, manifest};
use tonic::{Code, Status};

use super::{apply, wait_for_running, wait_for_servers};

async fn measure(api: &Api, instance: &str) -> Result<Option<u64>, Status> {
    let reply = api.client().await.measure(MeasureRequest { instance: instance.to_owned() }).await?;
    let MeasureReply { memory_bytes, processor_ns } = reply.into_inner();
    assert_eq!(processor_ns, memory_bytes.map(|bytes| bytes * 10));
    Ok(memory_bytes)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_request_is_routed_to_its_host_or_fails_with_the_reason() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    for (host, memory) in hosts.iter_mut().zip(1..) {
        host.servers.truncate(1);
        host.zone = host.name;
        host.role = if host.name == "alpha" { "auto" } else { "worker" };
        host.units.state().usage = Usage { memory_bytes: Some(memory), cpu_ns: Some(memory * 10), ..Usage::default() };
    }
    let [alpha, beta, gamma] = hosts.each_ref().map(Host::start);
    wait_for_servers(&alpha, 1, 3).await;
    let zones = ["alpha", "beta", "gamma"].map(|zone| format!(r#", "requires": {{ "zone": "{zone}" }}"#));
    apply(&beta, manifest(&[("a", &zones[0]), ("b", &zones[1]), ("c", &zones[2])])).await.unwrap();
    wait_for_running(&alpha, 3).await;
    for api in [&alpha, &beta, &gamma] {
        for (instance, memory) in [("a-0", 1), ("b-0", 2), ("c-0", 3)] {
            assert_eq!(measure(api, instance).await.unwrap(), Some(memory), "{instance}");
        }
        let nowhere = measure(api, "d-0").await.unwrap_err();
        let expected = "d-0 is not placed on any host; hint: run `blixard explain d-0` to see why";
        assert_eq!((nowhere.code(), nowhere.message()), (Code::FailedPrecondition, expected));
        assert_eq!(measure(api, "../d").await.unwrap_err().code(), Code::InvalidArgument);
    }

    // An action may take longer than a usage query is allowed to, also through a worker.
    hosts[2].units.state().blocked_operation = Some("pause");
    let mut client = beta.client().await;
    let resume = SetInstancePausedRequest { instance: "c-0".to_owned(), paused: false };
    let mut resuming = Box::pin(client.set_instance_paused(resume));
    tokio::time::timeout(Duration::from_secs(2), &mut resuming).await.expect_err("the request is still pending");
    hosts[2].units.change(|state| state.blocked_operation = None);
    resuming.await.unwrap();

    let is_refused = async |why: &str| {
        for api in [&alpha, &beta] {
            let begun = Instant::now();
            let refused = measure(api, "c-0").await.unwrap_err();
            assert!(refused.message().starts_with("c-0 is on gamma, which is unreachable: "), "{refused}");
            assert!(
                refused.message().ends_with(&format!("{why}; hint: see `systemctl status blixard` on gamma")),
                "{refused}"
            );
            assert!(begun.elapsed() < Duration::from_secs(2), "{:?}", begun.elapsed());
        }
    };
    hosts[2].units.state().usage_hangs = true;
    is_refused("timed out after 1 s").await;
    gamma.stop().await;
    is_refused("").await;
    assert_eq!(measure(&beta, "a-0").await.unwrap(), Some(1));
}
