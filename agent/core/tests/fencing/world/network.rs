//! The simulated network between the hosts.

use blixard_core::driver::{Message as RaftMessage, RefusedMessage};
use blixard_core::state::Assignment;
use blixard_model::command::{Command, NewNode};
use blixard_model::types::{ClusterEpoch, NodeEpoch, NodeId, RaftId};

use super::{Event, HostId, SECOND, World};
use crate::server::{Output, Response};

#[derive(Clone)]
pub struct Sent {
    pub from: HostId,
    /// The sender's cluster epoch.
    pub epoch: ClusterEpoch,
    pub message: Message,
}

#[derive(Clone)]
pub enum Message {
    Raft(RaftMessage),
    /// A node's heartbeat. Requests a lease renewal if the node has an epoch.
    Heartbeat {
        request: u64,
        node: NodeId,
        epoch: Option<NodeEpoch>,
    },
    Granted {
        request: u64,
    },
    Denied {
        request: u64,
    },
    Barrier {
        request: u64,
    },
    Index {
        request: u64,
        index: u64,
    },
    /// Requests the node's assignment.
    GetAssignment {
        node: NodeId,
        known: u64,
    },
    Assigned(Vec<u8>),
    Propose {
        command: Command,
        hops: u8,
    },
    /// Notifies a server of its removal.
    Demoted(RaftId),
    /// A member of an earlier epoch asks to rejoin.
    Rejoin(NewNode),
    /// Notifies a host that it is a member of this epoch.
    Rejoined,
}

impl World {
    /// Cuts the connections between a host and all others, in both directions.
    pub fn isolate(&mut self, id: HostId) {
        self.network.isolate(id, self.hosts.keys().copied());
    }

    pub(super) fn send(&mut self, from: HostId, to: HostId, message: Message) {
        let sent = Box::new(Sent { from, epoch: self.hosts[&from].epoch(), message });
        if from == to {
            return self.schedule(0, to, Event::Deliver(sent));
        }
        if matches!(sent.message, Message::Assigned(_)) && self.drops_assignments.contains(&to) {
            return;
        }
        let Some(delivery) = self.network.transmit(from, to, &mut self.random) else { return };
        if let Some(late) = delivery.duplicate_latency {
            self.schedule(late, to, Event::Deliver(sent.clone()));
        }
        self.schedule(delivery.latency, to, Event::Deliver(sent));
    }

    /// Sends a command to a server, which forwards it to the leader if it knows one.
    pub fn propose(&mut self, from: HostId, command: Command) {
        let hosts = self.servers_of(self.hosts[&from].epoch());
        let own = hosts.contains(&from).then_some(from);
        if let Some(to) = own.or_else(|| self.random.one_of(&hosts)) {
            self.send(from, to, Message::Propose { command, hops: 0 });
        }
    }

    /// Processes a server's batches and sends the resulting messages.
    pub(super) fn process_batches(&mut self, id: HostId) {
        let at = self.time_on(id);
        let epoch = self.hosts[&id].epoch();
        let is_stalled = self.now < self.hosts[&id].disk_stalled_until;
        let Some(server) = self.server(id) else { return };
        server.is_stalled = is_stalled;
        let output = server.process_batches(at);
        let forwards = std::mem::take(&mut server.forwards);
        self.note_applied(epoch, &output);
        let Output { messages, responses: answers, .. } = output;
        for message in messages {
            if let Some(to) = self.rafts.get(&(epoch.tag, RaftId(message.to))).copied() {
                self.send(id, to, Message::Raft(message));
            }
        }
        for response in answers {
            match response {
                Response::Granted { to, request } => self.send(id, to, Message::Granted { request }),
                Response::Denied { to, request } => self.send(id, to, Message::Denied { request }),
                Response::Index { to, request, index } => self.send(id, to, Message::Index { request, index }),
            }
        }
        for command in forwards {
            for to in self.servers_of(epoch) {
                let sent = Sent { from: id, epoch, message: Message::Propose { command: command.clone(), hops: 0 } };
                let late = self.random.between(SECOND, 3 * SECOND);
                self.schedule(late, to, Event::Deliver(Box::new(sent)));
            }
        }
    }

    pub(super) fn delivered(&mut self, id: HostId, sent: Sent) {
        let at = self.time_on(id);
        let epoch = self.hosts[&id].epoch();
        let Sent { from, epoch: of, message } = sent;
        match message {
            Message::Rejoin(host) => return self.handle_rejoin_request(id, from, host, of),
            Message::Rejoined => return self.handle_rejoined(id, of),
            _ if of != epoch || self.hosts[&id].disk.rejoins => return,
            Message::Granted { request } => return self.granted(id, request),
            Message::Denied { request } => return self.denied(id, request),
            Message::Index { request, index } => return self.barrier_is_known(id, request, index),
            Message::Assigned(bytes) => return self.assigned(id, &bytes),
            Message::Demoted(raft) => return self.demote(id, raft),
            Message::Raft(message) => {
                let member = self.hosts[&from].node;
                let raft = RaftId(message.from);
                if self.server(id).is_some_and(|server| server.state.is_demoted(member, raft)) {
                    return self.send(id, from, Message::Demoted(raft));
                }
                if let Some(server) = self.server(id).filter(|server| server.id.0 == message.to)
                    && let Err(RefusedMessage::LostLog(_)) = server.replica.driver.step(message)
                {
                    return self.handle_lost_log(id);
                }
            }
            Message::Heartbeat { request, node, epoch } => {
                let response = self.server(id).and_then(|server| server.heartbeat(from, request, node, epoch, at));
                if let Some(Response::Granted { to, request }) = response {
                    self.send(id, to, Message::Granted { request });
                }
            }
            Message::Barrier { request } => {
                if let Some(server) = self.server(id) {
                    server.barrier(from, request);
                }
            }
            Message::GetAssignment { node, known } => {
                let news = self.server(id).filter(|server| server.replica.applied.index > known);
                if let Some(bytes) =
                    news.map(|server| server.state.assignment(node, server.replica.applied.index).encode())
                {
                    self.send(id, from, Message::Assigned(bytes));
                }
            }
            Message::Propose { command, hops } => self.proposed(id, command, hops),
        }
        self.process_batches(id);
    }

    /// Demotes a host to worker.
    pub(super) fn demote(&mut self, id: HostId, raft: RaftId) {
        if let Some(agent) = self.host(id).agent.as_mut() {
            agent.server.take_if(|server| server.id == raft);
        }
    }

    fn proposed(&mut self, id: HostId, command: Command, hops: u8) {
        let at = self.hosts[&id].clock.read(self.now);
        let Some(server) = self.server(id) else { return };
        if server.leads() {
            server.propose(command, at);
        } else if hops < 2
            && let Some(leader) = server.replica.driver.soft_state().leader
        {
            let to = self.rafts[&(self.hosts[&id].epoch().tag, leader)];
            self.send(id, to, Message::Propose { command, hops: hops + 1 });
        }
    }

    fn assigned(&mut self, id: HostId, bytes: &[u8]) {
        let Some(agent) = self.host(id).agent.as_mut() else { return };
        // An assignment older than the current one is refused.
        if let Ok(assignment) = Assignment::decode(bytes, agent.assignment.0) {
            agent.assignment = (assignment.applied, assignment.state().expect("the assignment was built from a state"));
        }
    }
}
