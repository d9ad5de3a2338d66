//! The connections between relays. Each delivers in order, but an old one may still deliver after a newer one.

use std::collections::{BTreeMap, VecDeque};

use blixard_model::replication::Denial;
use blixard_model::types::{Attempt, NodeId};

use super::disk::Proof;

/// The first request on a connection.
#[derive(Clone, Copy, Debug)]
pub struct Hello {
    pub attempt: Attempt,
    pub resumes: bool,
    pub fork: u32,
}

#[derive(Clone, Copy, Debug)]
pub enum Request {
    Hello(Hello),
    /// A block of a resync.
    Block(usize, u32),
    /// A write of the guest, which the standby confirms.
    Write(usize, u32),
    Complete,
}

#[derive(Clone, Copy, Debug)]
pub enum Response {
    Admitted(Proof),
    /// All earlier writes are on disk, at this position.
    Synced(u32),
    Denied(Denial),
    Written(u32),
    Completed,
    DiskError,
}

#[derive(Clone, Debug)]
pub struct Connection {
    pub primary: NodeId,
    pub standby: NodeId,
    pub requests: VecDeque<Request>,
    pub responses: VecDeque<Response>,
    /// Whether the standby has read the first request.
    pub is_accepted: bool,
}

/// The connections by number. One is open at an end while the relay there holds its number.
#[derive(Clone, Default)]
pub struct Network {
    pub connections: BTreeMap<u32, Connection>,
    opened: u32,
}

impl Network {
    pub fn connect(&mut self, primary: NodeId, standby: NodeId, hello: Hello) -> u32 {
        let requests = [Request::Hello(hello)].into();
        let responses = VecDeque::new();
        self.opened += 1;
        self.connections.insert(self.opened, Connection { primary, standby, requests, responses, is_accepted: false });
        self.opened
    }

    pub fn send(&mut self, connection: u32, request: Request) {
        self.connections.get_mut(&connection).expect("the primary holds the connection").requests.push_back(request);
    }

    pub fn respond(&mut self, connection: u32, response: Response) {
        self.connections.get_mut(&connection).expect("the standby holds the connection").responses.push_back(response);
    }
}
