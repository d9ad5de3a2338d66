//! Every host serves the same event history.

use blixard_proto::api as proto;
use blixard_testkit::agents::{Api, Host, manifest};

use super::{apply, instance, leader, wait_for_running, wait_for_servers};

/// Returns all events after the event number `after`.
pub async fn history(api: &Api, after: u64) -> Vec<proto::Event> {
    let request = proto::EventsRequest { after, ..proto::EventsRequest::default() };
    let mut replies = api.client().await.events(request).await.unwrap().into_inner();
    let mut events = Vec::new();
    while let Some(reply) = replies.message().await.unwrap() {
        events.extend(reply.events);
    }
    events
}

fn instance_events(events: &[proto::Event], instance: &str) -> Vec<String> {
    let of_it = events.iter().filter(|event| event.instance == instance);
    of_it.map(|event| format!("{} {}", event.kind, event.node)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_host_serves_the_same_history_and_a_worker_resumes_it_from_another_server() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma", "delta"]);
    for host in &mut hosts {
        host.servers.truncate(3);
    }
    let mut agents = hosts.each_ref().map(|host| Some(host.start()));
    let delta = agents[3].take().unwrap();
    wait_for_servers(&delta, 3, 4).await;
    apply(&delta, manifest(&[("web", "")])).await.unwrap();
    let status = wait_for_running(&delta, 1).await;
    let home = instance(&status, "web-0").unwrap().node.clone();
    let initial = history(&delta, 0).await;
    assert_eq!(initial.iter().filter(|event| event.kind == "joined").count(), 4);
    assert_eq!(instance_events(&initial, "web-0"), [format!("placed {home}"), format!("started {home}")]);
    for agent in agents.iter().flatten() {
        assert_eq!(history(agent, 0).await[..initial.len()], initial);
    }

    let after = initial.last().unwrap().number;
    let request = proto::EventsRequest { after, follow: true, vm: "more".to_owned(), ..Default::default() };
    let mut followed = delta.client().await.events(request).await.unwrap().into_inner();
    apply(&delta, manifest(&[("web", ""), ("more", "")])).await.unwrap();
    let mut events = Vec::new();
    let mut until = after;
    while instance_events(&events, "more-0").len() < 2 {
        let reply = followed.message().await.unwrap().expect("the stream continues");
        assert!(reply.until > until, "the reply advances the cursor");
        until = reply.until;
        events.extend(reply.events);
    }
    assert!(events.iter().all(|event| event.instance == "more-0"), "{events:?}");

    // A worker tries the leader first, so the leader probably served the stream.
    let stopped = leader(&status, &hosts);
    agents[stopped].take().unwrap().stop().await;
    drop(followed);
    delta.wait_for_status("an unreachable host", |status| status.nodes.iter().any(|node| !node.alive)).await;
    let rest = history(&delta, until).await;
    assert_eq!(rest.first().map(|event| event.number), Some(until + 1));
    let silent = rest.iter().find(|event| event.kind == "silent").expect("an event reports the unreachable host");
    assert_eq!(silent.node, hosts[stopped].name);
}
