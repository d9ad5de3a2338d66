//! The progress of a cluster secret rotation.

use std::collections::BTreeSet;

use blixard_core::state::{ClusterRecord, Node, State};
use blixard_model::types::{SecretId, SecretIds};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

/// Returns a problem for each action that an operator must take for the cluster secret.
pub fn problems(state: &State) -> Vec<Problem> {
    let Some(secret) = state.cluster().and_then(ClusterRecord::secret) else { return Vec::new() };
    let mut problems = Vec::new();

    if let Some(names) = host_names(state, |_, secrets| !secrets.contains(secret)) {
        problems.push(Problem::new(
            ProblemCode::SecretMismatch,
            Subject::Cluster,
            format!(
                "{names} cannot sign certificates: cluster.secret_file does not contain the current cluster secret"
            ),
            format!(
                "write the current secret to that file on {names}; a byte-order mark or blanks also make it differ. \
                 A cluster that began on one host may have generated it there, in /var/lib/blixard/cluster-secret"
            ),
        ));
    }
    if let Some(names) = host_names(state, |_, secrets| secrets.next == Some(secret)) {
        problems.push(Problem::new(
            ProblemCode::SecretRotationIncomplete,
            Subject::Cluster,
            format!("the cluster secret was rotated, but the old secret is still configured on {names}"),
            "move the secret from cluster.next_secret_file to cluster.secret_file on these hosts",
        ));
    }
    problems.extend(preparation(state, secret));
    problems
}

/// Lists the hosts that have secrets and for which `is_selected` is true. Returns `None` if there are none.
fn host_names(state: &State, is_selected: impl Fn(&Node, SecretIds) -> bool) -> Option<String> {
    let selected = state.nodes().values().filter(|node| node.secrets.is_some_and(|secrets| is_selected(node, secrets)));
    let names: Vec<_> = selected.map(|node| node.name.as_str()).collect();
    if names.is_empty() { None } else { Some(names.join(", ")) }
}

/// Returns the remaining step before the secret can be rotated, if any host has a next secret.
fn preparation(state: &State, secret: SecretId) -> Option<Problem> {
    let prepared = host_names(state, |_, secrets| secrets.current == secret && secrets.next.is_some())?;

    let all_secrets = state.nodes().values().filter_map(|node| node.secrets);
    let next_secrets: BTreeSet<_> =
        all_secrets.filter(|secrets| secrets.current == secret).filter_map(|secrets| secrets.next).collect();
    if next_secrets.len() > 1 {
        let hint = "write the same secret to cluster.next_secret_file on each host";
        return Some(rotation_blocked(&format!("{prepared} have different next secrets"), hint));
    }

    let without_next = SecretIds { current: secret, next: None };
    if let Some(servers) = host_names(state, |node, secrets| node.raft.is_some() && secrets == without_next) {
        let why = format!("the next secret is set on {prepared}, but not on {servers}");
        return Some(rotation_blocked(&why, &set_next_secret_hint(&servers)));
    }

    // A worker without the next secret does not block the rotation, so it only adds a warning.
    let ready = "the cluster secret can be rotated: every server has the next secret";
    let rotate = "run `blixard cluster rotate-secret`";
    let (message, hint) = match host_names(state, |_, secrets| secrets == without_next) {
        Some(workers) => (
            format!("{ready}; without it, {workers} will be unable to sign certificates"),
            format!("{}, then {rotate}", set_next_secret_hint(&workers)),
        ),
        None => (ready.to_owned(), rotate.to_owned()),
    };
    Some(Problem::new(ProblemCode::SecretRotationReady, Subject::Cluster, message, hint))
}

fn rotation_blocked(why: &str, hint: &str) -> Problem {
    let message = format!("the cluster secret cannot be rotated yet: {why}");
    Problem::new(ProblemCode::SecretRotationBlocked, Subject::Cluster, message, hint)
}

fn set_next_secret_hint(hosts: &str) -> String {
    format!("set cluster.next_secret_file (services.blixard.nextClusterSecretFile) on {hosts}")
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, LogEntry, NewNode, NodeInfo};
    use blixard_model::types::{
        Address, ClusterId, Hash, Level, NodeId, NodeName, NodeRole, Resources, Term, Timestamp,
    };

    use super::*;

    const OLD: SecretId = SecretId([2; 8]);
    const NEW: SecretId = SecretId([3; 8]);
    const WRONG: SecretId = SecretId([4; 8]);

    /// Returns the problems of a cluster sealed with `OLD`, given the secrets of its two servers and one worker.
    fn problems_text(nodes: [(SecretId, Option<SecretId>); 3]) -> String {
        let mut state = State::default();
        let term = Term(1);
        let mut apply = |decided_in, command| {
            state.apply(1, term, &LogEntry { at: Timestamp(1), decided_in, request: None, command });
        };
        for (id, (name, (current, next))) in (1..).zip(["alpha", "beta", "gamma"].into_iter().zip(nodes)) {
            let address: Address = format!("{name}:1").parse().unwrap();
            let name: NodeName = name.parse().unwrap();
            let key = Hash::of(name.as_str().as_bytes());
            let understands = Level(1);
            let role = if id < 3 { NodeRole::Server } else { NodeRole::Worker };
            let host = NewNode { name, address: address.clone(), key, understands, role };
            let cluster = ClusterId::from_bytes([7; 16]);
            match id {
                1 => {
                    let ca_certificate = vec![1];
                    let sealed_ca_key = OLD.0.to_vec();
                    apply(
                        Some(term),
                        Command::Bootstrap { cluster, ca_certificate, sealed_ca_key, first: host, listed_servers: 1 },
                    );
                }
                _ => apply(None, Command::Admit(host)),
            }
            let info = NodeInfo::new(Resources::default(), "x86_64-linux");
            let node = NodeId(id);
            let secrets = Some(SecretIds { current, next });
            apply(
                None,
                Command::RegisterNode { node, address, understands, role, info, secrets, boot: Hash::of(b"a boot") },
            );
        }
        problems(&state).iter().map(Problem::line).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn secret_problems_name_each_host_and_its_required_action() {
        assert_eq!(problems_text([(OLD, None); 3]), "");
        assert!(
            problems_text([(OLD, Some(NEW)), (OLD, None), (OLD, None)]).contains("is set on alpha, but not on beta")
        );
        assert!(problems_text([(OLD, Some(NEW)); 3]).contains("`blixard cluster rotate-secret`"));
        assert!(
            problems_text([(OLD, Some(NEW)), (OLD, Some(WRONG)), (OLD, None)])
                .contains("alpha, beta have different next secrets")
        );
        let ready = problems_text([(OLD, Some(NEW)), (OLD, Some(NEW)), (OLD, None)]);
        assert!(
            ready.contains("can be rotated: every server has") && ready.contains("; without it, gamma will"),
            "{ready}"
        );
        // After the rotation, the current secret of each host is the former next one.
        let done = problems_text([(NEW, Some(OLD)), (OLD, None), (WRONG, None)]);
        assert!(done.contains("move the secret from") && done.contains("on alpha"), "{done}");
        assert!(done.starts_with("gamma cannot sign certificates: cluster.secret_file"), "{done}");
        assert_eq!(done.lines().count(), 2);
    }
}
