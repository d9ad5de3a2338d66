//! Waits for servers to converge on the same state.

use std::collections::BTreeSet;
use std::time::Instant;

use blixard_proto::api::StatusReply;
use blixard_testkit::member::{MAX_WAIT, Member, POLL};

use crate::writer::names;

/// Waits until all servers report the same healthy status and returns it. Asserts that its VMs are `expected`.
pub async fn wait_for_convergence(members: &[Member], expected: &BTreeSet<String>) -> StatusReply {
    let started = Instant::now();
    let mut polls = tokio::time::interval(POLL);
    loop {
        polls.tick().await;
        let mut shown = Vec::new();
        for member in members {
            shown.push(member.status().await.map(|mut status| {
                if let Some(cluster) = &mut status.cluster {
                    // These two differ from server to server.
                    cluster.answered_by.clear();
                    cluster.certificate_expires = 0;
                }
                status
            }));
        }
        let is_healthy = |status: &StatusReply| status.problems.is_empty() && status.nodes.len() == members.len();
        if shown[0].as_ref().is_ok_and(is_healthy) && shown.iter().all(|other| *other == shown[0]) {
            let status = shown.swap_remove(0).expect("checked above");
            let found: BTreeSet<_> = names(&status).map(str::to_owned).collect();
            assert_eq!(found, *expected, "the servers' state differs from the acknowledged writes");
            return status;
        }
        assert!(started.elapsed() < MAX_WAIT, "the servers have not converged; last seen: {shown:#?}");
    }
}
