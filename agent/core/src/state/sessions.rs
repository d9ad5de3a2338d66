//! Client sessions, which deduplicate requests so that each executes at most once.
//!
//! A client numbers its requests, and each request acknowledges all responses below some number. The state keeps only
//! the unacknowledged responses. Expiry is measured in log entries, so all servers evict at the same entry.
//!
//! An agent can therefore retry a command until its deadline, even across a leader change. If the deadline passes or
//! the agent exits first, the outcome is reported as unknown.

use std::collections::BTreeMap;

use blixard_model::command::{CommandResponse, Reply, RequestIdentity};
use blixard_model::types::ClientId;
use serde::{Deserialize, Serialize};

/// The number of entries after which an idle client is evicted. A request is valid for the same number of entries, so
/// none can arrive after the eviction.
pub const SESSION_WINDOW: u64 = 1 << 20;
/// Maximum number of sessions. The least recently active client is evicted first.
const MAX_CLIENTS: usize = 4096;

/// Maximum number of cached responses per client. The oldest are dropped first.
const MAX_RESPONSES: usize = 4096;

/// The client sessions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sessions {
    clients: BTreeMap<ClientId, Session>,
    /// Clients by the index of their last request.
    by_index: BTreeMap<u64, ClientId>,
    /// Requests from evicted clients may still arrive up to this index.
    evicted_until: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Session {
    /// The index of the client's last request.
    last: u64,
    /// All responses below this sequence number were acknowledged or dropped.
    acknowledged: u64,
    /// The unacknowledged responses, by sequence number.
    responses: BTreeMap<u64, CommandResponse>,
}

/// The result of looking up a request in the sessions.
pub(super) enum SessionLookup {
    /// The request has not been executed.
    New,
    /// The request was already executed, with this response.
    Duplicate(CommandResponse),
    /// The request may or may not have been executed, and its response is no longer available.
    Expired,
}

impl Sessions {
    pub(super) fn look_up(&self, index: u64, request: &RequestIdentity) -> SessionLookup {
        if index > request.until {
            return SessionLookup::Expired;
        }
        let Some(session) = self.clients.get(&request.client) else {
            return if request.until <= self.evicted_until { SessionLookup::Expired } else { SessionLookup::New };
        };
        match session.responses.get(&request.sequence) {
            Some(response) => SessionLookup::Duplicate(response.clone()),
            None if request.sequence < session.acknowledged => SessionLookup::Expired,
            None => SessionLookup::New,
        }
    }

    pub(super) fn record(&mut self, index: u64, request: &RequestIdentity, reply: Reply) {
        let session = self.clients.entry(request.client).or_default();
        self.by_index.remove(&session.last);
        self.by_index.insert(index, request.client);
        session.last = index;
        session.acknowledged = session.acknowledged.max(request.acknowledged);
        session.responses.insert(request.sequence, CommandResponse { index, reply });
        session.responses = session.responses.split_off(&session.acknowledged);
        while session.responses.len() > MAX_RESPONSES {
            let (dropped, _) = session.responses.pop_first().expect("the session has stored responses");
            session.acknowledged = dropped + 1;
        }
        self.evict(index);
    }

    fn evict(&mut self, index: u64) {
        while let Some((&last, &client)) = self.by_index.first_key_value() {
            if self.clients.len() <= MAX_CLIENTS && last + SESSION_WINDOW >= index {
                return;
            }
            self.by_index.remove(&last);
            self.clients.remove(&client);
            self.evicted_until = self.evicted_until.max(last + SESSION_WINDOW);
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::types::TaskId;

    use super::*;

    const CLIENT: ClientId = ClientId(7);

    fn request(sequence: u64, answered: u64) -> RequestIdentity {
        RequestIdentity::new(CLIENT, sequence, answered, 1000 + SESSION_WINDOW)
    }

    fn reply(number: u64) -> Reply {
        Reply::Task(TaskId(number))
    }

    fn cached_response(index: u64, sessions: &Sessions, request: &RequestIdentity) -> Option<(u64, Reply)> {
        match sessions.look_up(index, request) {
            SessionLookup::New => None,
            SessionLookup::Duplicate(CommandResponse { index, reply }) => Some((index, reply)),
            SessionLookup::Expired => Some((0, Reply::Expired)),
        }
    }

    #[test]
    fn a_duplicate_request_gets_the_cached_response_until_acknowledged() {
        let mut sessions = Sessions::default();
        assert_eq!(cached_response(5, &sessions, &request(1, 1)), None);
        sessions.record(5, &request(1, 1), reply(11));
        sessions.record(6, &request(3, 1), reply(13));
        assert_eq!(cached_response(9, &sessions, &request(1, 1)), Some((5, reply(11))));
        assert_eq!(cached_response(9, &sessions, &request(2, 1)), None, "the request was superseded");
        sessions.record(9, &request(2, 1), reply(12));
        sessions.record(10, &request(4, 3), reply(14));
        let expired = Some((0, Reply::Expired));
        assert_eq!(
            cached_response(11, &sessions, &request(1, 1)),
            expired,
            "the request arrived late, and its client has the response"
        );
        assert_eq!(cached_response(11, &sessions, &request(3, 3)), Some((6, reply(13))));
        assert_eq!(sessions.clients[&CLIENT].responses.len(), 2);
    }

    #[test]
    fn an_evicted_client_cannot_replay_an_old_request() {
        let mut sessions = Sessions::default();
        sessions.record(1000, &request(1, 1), reply(1));
        let other = RequestIdentity::new(ClientId(8), 1, 1, u64::MAX);
        sessions.record(1000 + SESSION_WINDOW, &other, reply(2));
        assert!(sessions.clients.contains_key(&CLIENT));
        sessions.record(1001 + SESSION_WINDOW, &RequestIdentity { sequence: 2, ..other }, reply(3));
        assert!(!sessions.clients.contains_key(&CLIENT));
        assert_eq!(cached_response(1002 + SESSION_WINDOW, &sessions, &request(1, 1)), Some((0, Reply::Expired)));
    }

    #[test]
    fn only_the_newest_responses_are_kept_for_a_client_that_never_acknowledges() {
        let mut sessions = Sessions::default();
        let last = MAX_RESPONSES as u64 + 10;
        for sequence in 1..=last {
            sessions.record(sequence, &request(sequence, 1), reply(sequence));
        }
        assert_eq!(sessions.clients[&CLIENT].responses.len(), MAX_RESPONSES);
        assert_eq!(
            cached_response(last + 1, &sessions, &request(10, 1)),
            Some((0, Reply::Expired)),
            "nobody knows any more"
        );
        assert_eq!(cached_response(last + 1, &sessions, &request(11, 1)), Some((11, reply(11))));
        assert_eq!(cached_response(last + 1, &sessions, &request(last, 1)), Some((last, reply(last))));
    }

    #[test]
    fn the_least_recently_active_clients_are_evicted_at_the_limit() {
        let mut sessions = Sessions::default();
        for number in 1..=MAX_CLIENTS as u64 + 10 {
            let request = RequestIdentity::new(ClientId(number.into()), 1, 1, SESSION_WINDOW);
            sessions.record(number, &request, reply(1));
        }
        assert_eq!((sessions.clients.len(), sessions.by_index.len()), (MAX_CLIENTS, MAX_CLIENTS));
        let first = RequestIdentity::new(ClientId(1), 1, 1, SESSION_WINDOW);
        assert_eq!(cached_response(5000, &sessions, &first), Some((0, Reply::Expired)), "the session was evicted");
    }
}
