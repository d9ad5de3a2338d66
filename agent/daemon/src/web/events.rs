//! Events as sentences.

use blixard_model::untrusted::escape;
use blixard_proto::api as proto;
use blixard_proto::state::Label as _;
use serde::Serialize;

/// An event with its text, in which control characters are escaped.
#[derive(Serialize)]
pub(super) struct DescribedEvent {
    #[serde(flatten)]
    event: proto::Event,
    sentence: String,
    /// The reason, unless the sentence contains it.
    details: String,
    /// The state in which a volume job has ended, if the event records that. Otherwise empty.
    job_outcome: &'static str,
}

pub(super) fn describe(events: Vec<proto::Event>) -> Vec<DescribedEvent> {
    let described = events.into_iter().map(|event| DescribedEvent {
        sentence: escape(&sentence(&event)),
        details: escape(details(&event)),
        job_outcome: event.job_outcome().map_or("", |outcome| outcome.state.label()),
        event,
    });
    described.collect()
}

fn details(event: &proto::Event) -> &str {
    if event.person.is_empty() {
        event.reason.as_str()
    } else {
        event.job_outcome().map_or("", |outcome| outcome.details)
    }
}

fn sentence(event: &proto::Event) -> String {
    let proto::Event { kind, instance, node, vm, person, .. } = event;
    match kind.as_str() {
        "placed" => format!("{instance} was placed on {node}"),
        "started" => format!("{instance} started on {node}"),
        "restarted" => format!("{instance} restarted on {node}"),
        "ended" => format!("{instance} exited on {node}"),
        "stopping" => format!("{instance} is stopping on {node}"),
        "stopped" => format!("{instance} stopped on {node}"),
        "killed" => format!("{instance} was killed on {node}"),
        "suspended" => format!("{instance} was suspended on {node}"),
        "lost" => format!("{instance} was lost on {node}"),
        "unready" => format!("{instance} became unready on {node}"),
        "ready" => format!("{instance} became ready on {node}"),
        "relocating" => format!("{instance} is leaving {node}"),
        "start-order-timeout" => format!("{instance} stopped waiting for another VM on {node}"),
        "standby-assigned" => format!("{node} became the standby of {instance}"),
        "in-sync" => format!("The copy of {instance} on {node} is in sync"),
        "out-of-sync" => format!("The copy of {instance} on {node} is out of sync"),
        "standby-dropped" => format!("{node} is no longer the standby of {instance}"),
        "promoted" => format!("The copy of {instance} on {node} was promoted"),
        "move-failed" => format!("The move of {instance} to {node} failed"),
        "copy-accepted" => format!("An older copy of {instance} on {node} was accepted"),
        "newer-volumes" => format!("{node} has newer volumes of {instance}"),
        "migration-started" => format!("{instance} began to migrate from {node}"),
        "handed-over" => format!("{instance} was handed over to {node}"),
        "migrated" => format!("{instance} migrated to {node}"),
        "migration-failed" => format!("The migration of {instance} on {node} failed"),
        "joined" => format!("{node} joined the cluster"),
        "rejoined" => format!("{node} rejoined the cluster"),
        "silent" => format!("{node} became unreachable"),
        "back" => format!("{node} is back"),
        "armed" => format!("{node} armed its fence"),
        "fenced" => format!("{node} was fenced"),
        "dead" => format!("{node} was confirmed dead"),
        "uncordoned" => format!("{node} was uncordoned"),
        "cordoned" => format!("{node} was cordoned"),
        "draining" => format!("{node} is being drained"),
        "rebooting" => format!("{node} is being drained for a reboot"),
        "leaving" => format!("{node} is leaving the cluster"),
        "removed" => format!("{node} was removed from the cluster"),
        "enlisted" => format!("{node} is becoming a server"),
        "held" => format!("The manifest of {node} is pending"),
        "booted" => format!("{node} booted"),
        "address-assigned" => format!("{node} was assigned a floating address"),
        "removal-cancelled" => format!("The removal of {node} was cancelled"),
        "address-released" => format!("{node} released a floating address"),
        "head" => "A manifest was applied".to_owned(),
        "frozen" => "Failover was frozen".to_owned(),
        "resumed" => "Failover was resumed".to_owned(),
        "free" => "Failover is no longer frozen".to_owned(),
        "level" => "The feature level was raised".to_owned(),
        "renewed" => "The cluster began a new epoch".to_owned(),
        "shutdown" => "The cluster is shutting down".to_owned(),
        "power-off" => "The cluster is powering off".to_owned(),
        "startup" => "The cluster is starting".to_owned(),
        "updating" => format!("{vm} is being updated"),
        "updated" => format!("{vm} was updated"),
        "halted" => format!("The update of {vm} halted"),
        "update-held" => format!("The update of {vm} waits for a decision"),
        "returning" => format!("{vm} is being rolled back"),
        "returned" => format!("{vm} was rolled back"),
        "asked" => match event.job_outcome() {
            Some(outcome) => format!("On {node}, {}", outcome.summary),
            None => format!("{person} asked to {}", event.action()),
        },
        // The server is of a later release.
        _ => {
            let subject = [instance, vm, node].into_iter().find(|name| !name.is_empty());
            format!("{} had an event of the kind {kind}", subject.map_or("The cluster", String::as_str))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_outcome_of_a_job_does_not_read_as_a_request() {
        let event = proto::Event {
            kind: "asked".to_owned(),
            person: "blixard@alpha".to_owned(),
            node: "alpha".to_owned(),
            reason: "blixard@alpha: backup of db-0 failed: cannot write: disk full".to_owned(),
            ..proto::Event::default()
        };
        assert_eq!(sentence(&event), "On alpha, backup of db-0 failed");
        assert_eq!(details(&event), "cannot write: disk full");
    }

    #[test]
    fn an_event_says_how_its_job_has_ended() {
        for (person, text, expected) in [
            ("blixard@alpha", "backup of db-0 succeeded: none failed", "succeeded"),
            ("blixard@alpha", "backup of db-0 failed: disk full", "failed"),
            ("blixard@alpha", "backup of db-0 interrupted: its host has crashed or rebooted", "failed"),
            ("root@alpha", "back up failed", ""),
        ] {
            let event = proto::Event {
                person: person.to_owned(),
                node: "alpha".to_owned(),
                reason: format!("{person}: {text}"),
                ..proto::Event::default()
            };
            assert_eq!(describe(vec![event])[0].job_outcome, expected, "{text}");
        }
    }
}
