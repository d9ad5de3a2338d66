//! Decides what an uninitialised node does after probing the configured servers: join, bootstrap a cluster or retry.

use blixard_model::types::{ClusterId, ServerEntry};
use blixard_sys::error_chain;

use super::join::ProbeResult;

/// The next step of an uninitialised node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BootstrapDecision {
    /// Join through one of these servers, tried in order.
    Join(Vec<ServerEntry>),
    /// Bootstrap a cluster. No other node with the same server list ever makes this decision.
    Bootstrap,
    /// Retry later. The text says what is missing.
    Wait(String),
}

/// The configured servers belong to more than one cluster, so none can be chosen.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot join: {} is in cluster {} and {} is in cluster {}; cluster.servers must list the servers of one cluster",
    one.0, one.1, other.0, other.1
)]
pub struct TwoClusters {
    pub one: Box<(ServerEntry, ClusterId)>,
    pub other: Box<(ServerEntry, ClusterId)>,
}

/// Decides from the probe results of all configured servers, in list order and including [`ProbeResult::Own`].
///
/// If any server is in a cluster, the node joins it. Only the first server in the list bootstraps a cluster, not the
/// first reachable one, and only if the uninitialised servers, itself included, are a majority of the list. A host that
/// is reinstalled while the others are down therefore never bootstraps a second cluster.
///
/// # Errors
/// [`TwoClusters`] if two servers are in different clusters. The operator must correct the list.
pub fn decide(answers: &[(ServerEntry, ProbeResult)]) -> Result<BootstrapDecision, TwoClusters> {
    let members: Vec<(&ServerEntry, ClusterId)> = answers
        .iter()
        .filter_map(|(server, answer)| match answer {
            ProbeResult::Member(cluster) => Some((server, *cluster)),
            _ => None,
        })
        .collect();
    if let [one, rest @ ..] = members.as_slice() {
        if let Some(other) = rest.iter().find(|other| other.1 != one.1) {
            let owned = |(server, cluster): (&ServerEntry, ClusterId)| Box::new((server.clone(), cluster));
            return Err(TwoClusters { one: owned(*one), other: owned(*other) });
        }
        return Ok(BootstrapDecision::Join(members.into_iter().map(|(server, _)| server.clone()).collect()));
    }

    let uninitialised =
        answers.iter().filter(|(_, answer)| matches!(answer, ProbeResult::Own | ProbeResult::Uninitialised)).count();
    let missing: Vec<String> = answers
        .iter()
        .filter_map(|(server, answer)| match answer {
            ProbeResult::Failed(error) => Some(format!("{}: {}", server.name, error_chain(error))),
            _ => None,
        })
        .collect();
    let missing = if missing.is_empty() { String::new() } else { format!("; missing: {}", missing.join("; ")) };
    Ok(match answers.first() {
        Some((_, ProbeResult::Own)) if uninitialised > answers.len() / 2 => BootstrapDecision::Bootstrap,
        Some((first, ProbeResult::Own | ProbeResult::Uninitialised)) if uninitialised > answers.len() / 2 => {
            BootstrapDecision::Wait(format!(
                "waiting for {}, first in cluster.servers, to bootstrap the cluster{missing}",
                first.name
            ))
        }
        Some((first, ProbeResult::Failed(_))) if uninitialised > answers.len() / 2 => BootstrapDecision::Wait(format!(
            "{} is first in cluster.servers and must bootstrap the cluster, but is unavailable{missing}",
            first.name
        )),
        _ => BootstrapDecision::Wait(format!(
            "{uninitialised} of {} servers are reachable and uninitialised, but bootstrapping a cluster requires a \
             majority{missing}",
            answers.len()
        )),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::HelloError;

    const NAMES: [&str; 5] = ["alpha", "beta", "gamma", "delta", "epsilon"];

    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Seen {
        Uninitialised,
        One,
        Two,
        Unreachable,
    }

    fn server(at: usize) -> ServerEntry {
        format!("{}@192.168.1.{}:7420", NAMES[at], at + 1).parse().unwrap()
    }

    fn answers(own: usize, seen: &[Seen]) -> Vec<(ServerEntry, ProbeResult)> {
        let answer = |(at, seen): (usize, &Seen)| {
            let answer = match seen {
                _ if at == own => ProbeResult::Own,
                Seen::Uninitialised => ProbeResult::Uninitialised,
                Seen::One => ProbeResult::Member(ClusterId::from_bytes([1; 16])),
                Seen::Two => ProbeResult::Member(ClusterId::from_bytes([2; 16])),
                Seen::Unreachable => ProbeResult::Failed(HelloError::TimedOut { server: server(at) }),
            };
            (server(at), answer)
        };
        seen.iter().enumerate().map(answer).collect()
    }

    /// Enumerates every view that each node can have of a list of one to five servers.
    fn every_view() -> Vec<(usize, Vec<Seen>)> {
        let mut views = Vec::new();
        for count in 1..=5_u32 {
            for mut code in 0..4_usize.pow(count) {
                let mut seen = Vec::new();
                for _ in 0..count {
                    seen.push([Seen::Uninitialised, Seen::One, Seen::Two, Seen::Unreachable][code % 4]);
                    code /= 4;
                }
                views.extend((0..count as usize).map(|own| (own, seen.clone())));
            }
        }
        views
    }

    #[test]
    fn only_the_first_listed_server_bootstraps_in_every_view() {
        let mut bootstrappers = 0;
        for (own, seen) in every_view() {
            let decision = decide(&answers(own, &seen));
            let others = || seen.iter().enumerate().filter(|(at, _)| *at != own).map(|(_, seen)| *seen);
            let uninitialised = 1 + others().filter(|seen| *seen == Seen::Uninitialised).count();
            let known = others().any(|seen| matches!(seen, Seen::One | Seen::Two));
            let bootstraps = decision == Ok(BootstrapDecision::Bootstrap);
            // Only the node at one fixed position bootstraps, so two nodes never do.
            assert_eq!(bootstraps, own == 0 && !known && uninitialised * 2 > seen.len(), "{own} {seen:?}");
            bootstrappers += usize::from(bootstraps);
        }
        assert!(bootstrappers > 0);
    }

    #[test]
    fn an_existing_cluster_is_joined_and_two_clusters_are_an_error() {
        for (own, seen) in every_view() {
            let others: Vec<(usize, Seen)> = seen.iter().copied().enumerate().filter(|(at, _)| *at != own).collect();
            let members: Vec<ServerEntry> = others
                .iter()
                .filter(|(_, seen)| matches!(seen, Seen::One | Seen::Two))
                .map(|(at, _)| server(*at))
                .collect();
            let has = |which| others.iter().any(|(_, seen)| *seen == which);
            match decide(&answers(own, &seen)) {
                Err(_) => assert!(has(Seen::One) && has(Seen::Two)),
                Ok(BootstrapDecision::Join(servers)) => assert_eq!(servers, members),
                Ok(BootstrapDecision::Bootstrap | BootstrapDecision::Wait(_)) => assert!(members.is_empty()),
            }
        }
    }

    #[test]
    fn the_wait_reason_names_the_missing_servers() {
        for (own, seen) in every_view() {
            let Ok(BootstrapDecision::Wait(reason)) = decide(&answers(own, &seen)) else { continue };
            for (at, seen) in seen.iter().enumerate() {
                let missing = at != own && *seen == Seen::Unreachable;
                assert!(!missing || reason.contains(NAMES[at]), "{reason}");
            }
        }
        let Ok(BootstrapDecision::Wait(reason)) =
            decide(&answers(1, &[Seen::Unreachable, Seen::Uninitialised, Seen::Uninitialised]))
        else {
            panic!()
        };
        assert!(reason.starts_with("alpha is first in cluster.servers"), "{reason}");
    }

    #[test]
    fn two_clusters_are_named_with_their_servers() {
        let error = decide(&answers(0, &[Seen::Uninitialised, Seen::One, Seen::Two])).unwrap_err().to_string();
        assert!(error.contains("beta@") && error.contains("gamma@") && error.contains(&"02".repeat(16)), "{error}");
    }
}
