//! The simulated network between the servers.

use blixard_core::driver::{Checkpoint, Message};
use blixard_model::types::RaftId;
use raft::eraftpb::MessageType;

use super::super::disk::State;
use super::super::incarnations::Verdict;
use super::{Event, MILLISECOND, Time, World};

/// Timeout for a follower to fetch a snapshot.
const SNAPSHOT_TIMEOUT: Time = 500 * MILLISECOND;

/// A message, with the sending process and the send time.
#[derive(Clone)]
pub struct Sent {
    pub message: Message,
    pub boot: u64,
    pub at: Time,
}

impl World {
    pub(super) fn send(&mut self, sent: Sent) {
        if sent.message.msg_type == i32::from(MessageType::MsgSnapshot) {
            return self.send_snapshot(sent);
        }
        let from = RaftId(sent.message.from);
        let Some(delivery) = self.network.transmit(from, RaftId(sent.message.to), &mut self.random) else { return };
        if let Some(late) = delivery.duplicate_latency {
            self.schedule(late, Event::Deliver(sent.clone()));
        }
        self.schedule(delivery.latency, Event::Deliver(sent));
    }

    /// Transfers a snapshot's rows separately, which takes longer and sometimes fails.
    fn send_snapshot(&mut self, sent: Sent) {
        let from = RaftId(sent.message.from);
        let to = RaftId(sent.message.to);
        let boot = sent.boot;
        let server = self.processes_mut(from).find(|server| server.boot == boot).expect("the sender is running");
        let store = server.store.image();
        let is_held = blixard_core::driver::announced_snapshot(&sent.message).as_ref() == Some(&store.checkpoint);
        let held = &store.checkpoint;
        assert!(is_held, "seed {}: server {from} offers what its store lacks, as it is at {held:?}", self.seed);
        assert!(!store.installed, "seed {}: server {from} offers what it cannot read yet", self.seed);
        let arrived = !self.network.cut.contains(&(from, to)) && !self.random.percent(self.network.drop_percent * 2);
        let duration = self.random.between(MILLISECOND, 40 * MILLISECOND + self.network.latency * 2);
        self.schedule(duration, Event::Fetched { sent, state: Box::new(store.state), arrived });
        self.schedule(duration + SNAPSHOT_TIMEOUT, Event::OfferExpires { server: from, boot, peer: to });
    }

    /// Returns whether a process accepts an incoming message. If not, the sender may be notified of the reason.
    pub(super) fn accepts(&mut self, id: RaftId, boot: u64, sent: &Sent) -> bool {
        let from = RaftId(sent.message.from);
        let now = self.now;
        let member = self.servers[&from].member;
        let is_reachable = !self.network.cut.contains(&(id, from)) && !self.retired.contains(&from);
        let receiver = self.processes_mut(id).find(|server| server.boot == boot).expect("the receiver is running");
        if receiver.notifies_removal(member, from) {
            if is_reachable {
                let all = self.servers.values().chain(&self.twin);
                let notifier = all.into_iter().find(|server| server.id == id && server.boot == boot);
                self.facts.removal_is_durable_before_notification(notifier.expect("the notifier is running"), from);
                self.retire(from);
            }
            return false;
        }
        match receiver.classify(from, sent.boot, sent.at, now) {
            Verdict::Accepted => true,
            Verdict::Dropped => false,
            Verdict::Refused => {
                let lives = self.processes_mut(from).any(|server| server.is_up() && server.boot == sent.boot);
                if is_reachable && lives {
                    let is_twin = self.cloned == Some(from);
                    assert!(is_twin, "seed {}: {from} is told that it runs twice", self.seed);
                    self.facts.counts.superseded += 1;
                    // If this is the server's last process, an operator restarts it.
                    self.stop_process(from, sent.boot);
                }
                false
            }
        }
    }

    pub(super) fn fetched(&mut self, id: RaftId, boot: u64, message: Message, state: State) {
        self.trace.push(format_message(&message));
        let checkpoint = blixard_core::driver::announced_snapshot(&message).expect("the message announces a snapshot");
        self.act(id, boot, |server| server.fetched(message, checkpoint, state));
        let dies = self.network.drop_percent > 0 && self.random.percent(10);
        if dies && self.servers[&id].is_up() {
            self.crash(id);
        }
    }
}

/// Formats a message as one trace line with its important fields.
pub fn format_message(message: &Message) -> String {
    use std::fmt::Write as _;
    let Message { from, to, term, index, log_term, commit, .. } = message;
    let mut line = format!("{from}→{to} {:?} term {term}", message.msg_type());
    for (name, value) in [("index", index), ("log_term", log_term), ("commit", commit)] {
        if *value != 0 {
            write!(line, " {name} {value}").unwrap();
        }
    }
    if let Some(Checkpoint { position, .. }) = blixard_core::driver::announced_snapshot(message) {
        write!(line, " snapshot {} of term {}", position.index, position.term).unwrap();
    }
    if !message.entries.is_empty() {
        write!(line, " entries {}", message.entries.len()).unwrap();
    }
    if message.reject {
        line.push_str(" reject");
    }
    line
}
