//! Online rotation of the cluster secret.

use blixard_daemon::agent::recovery;
use blixard_model::types::Level;
use blixard_proto::api as proto;
use blixard_testkit::agents::{Agent, Api, Host};
use tonic::Code;

use super::backup::{backup, restore};
use super::{start, wait_for_join_error, wait_for_servers};

const NEW: &str = "a new secret of thirty-two bytes, at least";

async fn rotate(agent: &Api) -> Result<u64, tonic::Status> {
    let rotated = agent.client().await.rotate_secret(proto::RotateSecretRequest {}).await?;
    Ok(rotated.into_inner().index)
}

async fn assert_rotation_refused(agent: &Api, words: &[&str]) {
    let refused = rotate(agent).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    assert!(words.iter().all(|word| refused.message().contains(word)), "{}", refused.message());
}

/// Waits until the status lists exactly these problems, each identified by substrings.
async fn wait_for_problems<const N: usize>(agent: &Api, problems: [&[&str]; N]) {
    let is_it = |problem: &String, words: &[&str]| words.iter().all(|word| problem.contains(word));
    agent
        .wait_for_status(&format!("{problems:?}"), |status| {
            status.problems.len() == N && status.problems.iter().zip(problems).all(|(seen, words)| is_it(seen, words))
        })
        .await;
}

/// Returns a worker with this secret.
fn joiner(name: &'static str, secret: &'static str, servers: &[Host]) -> Host {
    let [mut host] = Host::uninitialised([name]);
    host.servers.clone_from(&servers[0].servers);
    host.secret = secret;
    host.role = "worker";
    host
}

/// Restarts a host's agent with its current configuration.
async fn switch(host: &Host, agent: &mut Option<Agent>) {
    agent.take().unwrap().stop().await;
    *agent = Some(host.start());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_is_rotated_host_by_host_and_hosts_join_at_each_stage() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let old = hosts[0].secret;
    let mut agents = start(&hosts).await.map(Some);
    assert_rotation_refused(agents[0].as_ref().unwrap(), &["has no next cluster secret", "nextClusterSecretFile"])
        .await;
    for at in 0..3 {
        hosts[at].next_secret = Some(NEW);
        switch(&hosts[at], &mut agents[at]).await;
        let agent = agents[at].as_ref().unwrap();
        match at {
            0 => {
                wait_for_problems(agent, [&["cannot be rotated yet", "is set on alpha, but not on ", "beta", "gamma"]])
                    .await;
            }
            1 => wait_for_problems(agent, [&["cannot be rotated yet", "but not on gamma;"]]).await,
            _ => wait_for_problems(agent, [&["can be rotated", "hint: run `blixard cluster rotate-secret`"]]).await,
        }
        if at < 2 {
            assert_rotation_refused(agent, &["servers have not reported the next cluster secret", "gamma"]).await;
        }
    }

    // A host can join with either secret. epsilon cannot sign yet, and delta cannot sign after the rotation.
    let alpha = || agents[0].as_ref().unwrap();
    let mut delta = joiner("delta", old, &hosts);
    let epsilon = joiner("epsilon", NEW, &hosts);
    let mut workers = [Some(delta.start()), Some(epsilon.start()), None];
    wait_for_problems(
        alpha(),
        [&["epsilon cannot sign"], &["can be rotated", "without it, delta will be unable to sign"]],
    )
    .await;
    rotate(alpha()).await.unwrap();
    wait_for_problems(
        alpha(),
        [&["delta cannot sign", "cluster.secret_file"], &["was rotated", "alpha", "beta", "gamma"]],
    )
    .await;
    assert_rotation_refused(alpha(), &["was already rotated", "move the next secret to cluster.secret_file"]).await;
    // A new authority's key is sealed with the secret that opens the existing one, not with this host's current secret.
    let request = proto::RotateAuthorityRequest { given: None };
    alpha().client().await.rotate_authority(request).await.unwrap();
    wait_for_problems(
        alpha(),
        [&["delta cannot sign", "cluster.secret_file"], &["was rotated", "alpha", "beta", "gamma"]],
    )
    .await;

    // No host can join with the old, possibly compromised secret.
    let mut late = joiner("zeta", old, &hosts);
    let refused = late.start();
    wait_for_join_error(&refused, &["the cluster secret was rotated", "cluster.secret_file"]).await;
    refused.stop().await;
    late.secret = NEW;
    for at in 0..3 {
        hosts[at].secret = NEW;
        hosts[at].next_secret = None;
        switch(&hosts[at], &mut agents[at]).await;
        let agent = agents[at].as_ref().unwrap();
        match at {
            0 => wait_for_problems(agent, [&["delta cannot sign"], &["was rotated", "beta", "gamma"]]).await,
            1 => wait_for_problems(agent, [&["delta cannot sign"], &["was rotated", "on gamma"]]).await,
            _ => wait_for_problems(agent, [&["delta cannot sign"]]).await,
        }
        // Joining works while only some servers have switched.
        if at == 0 {
            workers[2] = Some(late.start());
            agent.wait_for_status("zeta", |status| status.nodes.len() == 6).await;
        }
    }
    let refused = joiner("eta", old, &hosts);
    wait_for_join_error(&refused.start(), &["did not prove knowledge of the cluster secret", "after a rotation"]).await;

    // A host that missed the whole rotation only needs the new secret.
    delta.secret = NEW;
    switch(&delta, &mut workers[0]).await;
    for agent in agents.iter().chain(&workers).flatten() {
        wait_for_servers(agent, 3, 6).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_and_restore_require_the_secret_that_sealed_the_data() {
    let [mut alpha] = Host::uninitialised(["alpha"]);
    let old = alpha.secret;
    alpha.next_secret = Some(NEW);
    let agent = alpha.start();
    wait_for_problems(&agent, [&["can be rotated"]]).await;
    let file = backup(&agent, alpha.dir.path(), "backup").await;
    rotate(&agent).await.unwrap();
    agent.stop().await;
    let examine = |host: &Host| match recovery::load_survivor(host.config(), Level::NEWEST) {
        Ok(_) => String::new(),
        Err(error) => blixard_sys::error_chain(&error),
    };
    assert_eq!(examine(&alpha), "", "the host has both secrets");
    alpha.next_secret = None;
    assert!(examine(&alpha).contains("encrypted with a different cluster secret"), "the host has only the old secret");
    alpha.secret = NEW;
    assert_eq!(examine(&alpha), "");

    let [mut beta] = Host::uninitialised(["beta"]);
    beta.secret = NEW;
    let refused = restore(&beta, &file, false).unwrap_err();
    assert!(refused.contains("encrypted with a different cluster secret"), "{refused}");
    beta.secret = old;
    beta.next_secret = Some(NEW);
    restore(&beta, &file, false).unwrap();
    let agent = beta.start();
    wait_for_problems(&agent, [&["host alpha is unreachable"], &["may still run on alpha"], &["can be rotated"]]).await;
}
