//! No two interfaces disagree about an instance, whatever the state and the reports are.

use blixard_model::command::InstancePhase;
use blixard_proto::api as proto;
use blixard_proto::state::{InstanceState, Label as _};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use super::cluster::{self, FAILED, Fact, Replica};
use super::{observations, status_of};
use crate::api::view::explain;
use crate::metrics::cluster::ClusterMetrics;
use crate::metrics::scrape::Scrape;
use crate::notifications::alerts::Situation;

const FACTS: &[Fact] = &[
    Fact::Unplaced,
    Fact::CrashLoop,
    Fact::Unplacing,
    Fact::HostDraining,
    Fact::HostLost,
    Fact::HostUnreachable,
    Fact::HostRebooted,
    Fact::HostUpgraded,
    Fact::Suspended,
    Fact::Killed,
    Fact::AwaitsMirror,
    Fact::PausedForBackup,
    Fact::Snapshot,
];
const PHASES: &[InstancePhase] =
    &[InstancePhase::Running, InstancePhase::Starting, InstancePhase::Unready, InstancePhase::Paused, FAILED];

fn facts() -> impl Strategy<Value = Vec<Fact>> {
    (subsequence(FACTS, 0..=4), select(PHASES)).prop_map(|(facts, phase)| [facts, vec![Fact::Phase(phase)]].concat())
}

/// Returns the state that a sentence such as "web-0 is starting: …" gives to `instance`.
fn stated_in<'a>(sentence: &'a str, instance: &str) -> Option<&'a str> {
    let word = sentence.strip_prefix(instance)?.strip_prefix(" is ")?.split([':', ',']).next()?;
    InstanceState::from_label(word).map(|_| word)
}

fn metrics(status: &proto::StatusReply) -> String {
    let mut scrape = Scrape::default();
    ClusterMetrics { status: status.clone(), ..ClusterMetrics::default() }.record(&mut scrape);
    scrape.encode()
}

proptest! {
    #[test]
    fn all_interfaces_agree_about_an_instance(first in facts(), second in facts()) {
        let replicas = [Replica { number: 0, facts: &first }, Replica { number: 1, facts: &second }];
        let state = cluster::state(&replicas);
        let seen = observations(&replicas);
        let status = status_of(&state, &seen);
        let metrics = metrics(&status);
        let alerts = Situation::new(&status).alerts();
        prop_assert_eq!(status.instances.len(), 2);

        for shown in &status.instances {
            // The web UI lists the instances of the status, and its page of an instance shows the explanation.
            let mut explained = Vec::new();
            explain(&state, &seen, &[].into(), &shown.name, &mut explained);
            prop_assert_eq!(explained[0].instance.as_ref(), Some(shown));

            let own = format!("replica=\"{}\"", shown.replica);
            let sample = metrics.lines().find(|line| line.starts_with("blixard_vm_state") && line.contains(&own));
            prop_assert!(sample.unwrap().contains(&format!("state=\"{}\"", shown.state)), "{sample:?}");

            let is_running = shown.state() == Some(InstanceState::Running);
            for problem in status.problem_details.iter().chain(alerts.values().map(|alert| &alert.problem)) {
                let stated = stated_in(&problem.message, &shown.name);
                prop_assert!(stated.is_none_or(|stated| stated == shown.state), "{}: {problem:?}", shown.state);
                let calls_it_running = problem.message.starts_with(&shown.name) && problem.message.contains("is running");
                prop_assert!(is_running || !calls_it_running, "{}: {problem:?}", shown.state);
            }

            prop_assert!(is_running || !status.services[0].ready.contains(&shown.name), "{shown:?} gets connections");
            let host = status.nodes.iter().find(|node| node.name == shown.node);
            prop_assert!(!is_running || host.is_some_and(|host| host.alive), "{shown:?} runs on {host:?}");
        }
    }
}
