//! Reports whether the cluster survives the loss of a server.

use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

/// The numbers of servers that determine redundancy.
#[derive(Clone, Copy)]
pub struct Servers {
    pub voting: usize,
    /// The voting servers that count towards the quorum.
    pub working: usize,
    /// The servers that were listed when the cluster was bootstrapped.
    pub listed: usize,
}

/// Returns a problem if the loss of one server would stop the cluster: an error if the cluster should survive that, and
/// a notice if its layout cannot.
pub fn problem(Servers { voting, working, listed }: Servers) -> Option<Problem> {
    const ADD_SERVERS: &str = "for redundancy, run three servers: add hosts that are not workers, with cluster.servers \
                               at 3 or 5";
    const TWO_SERVERS: &str = "the loss of either of the 2 servers would stop the cluster";
    let (code, message, hint) = match voting {
        // The leader stays while servers whose disks hang still answer its heartbeats.
        3.. if working <= voting / 2 => (
            ProblemCode::RedundancyLost,
            format!("only {working} of {voting} servers are working: the cluster cannot accept changes or fail over"),
            "start or repair the other servers, and do not stop the leader",
        ),
        1 => (ProblemCode::NoRedundancy, "the loss of the only server would stop the cluster".to_owned(), ADD_SERVERS),
        2 if listed > 2 => {
            (ProblemCode::RedundancyLost, TWO_SERVERS.to_owned(), "add another host, or make one of the two a worker")
        }
        2 => (ProblemCode::NoRedundancy, TWO_SERVERS.to_owned(), ADD_SERVERS),
        3.. if working == voting / 2 + 1 => (
            ProblemCode::RedundancyLost,
            format!("only {working} of {voting} servers are working: the loss of one more would stop the cluster"),
            "start, repair or replace the other servers before you stop another",
        ),
        _ => return None,
    };
    Some(Problem::new(code, Subject::Cluster, message, hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_redundancy_is_an_error_and_a_layout_without_any_is_a_notice() {
        let notice = Some(("no-redundancy", "notice"));
        let error = Some(("redundancy-lost", "error"));
        for (voting, working, listed, expected) in [
            (1, 1, 1, notice),
            (2, 2, 2, notice),
            (2, 2, 3, error),
            (3, 3, 3, None),
            (3, 2, 1, error),
            (3, 1, 3, error),
            (5, 4, 5, None),
            (5, 3, 5, error),
        ] {
            let found = problem(Servers { voting, working, listed });
            let found = found.as_ref().map(|problem| (&*problem.code, &*problem.severity));
            assert_eq!(found, expected, "{working} of {voting} servers, {listed} listed");
        }
    }
}
