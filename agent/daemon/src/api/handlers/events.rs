//! Streams cluster events: the retained history, and optionally new events.

use std::sync::Arc;

use blixard_cluster::server::{Handle, ProposeError};
use blixard_core::state::{Event, State};
use blixard_model::limits;
use blixard_proto::api as proto;
use futures_util::stream;
use tokio::sync::watch;
use tokio_stream::Stream;
use tonic::Status;

use crate::api::middleware::redaction::Redaction;
use crate::api::middleware::scope::VmScope;
use crate::api::{ApiService, check_size, to_status};

/// Maximum events scanned per state read, which blocks applying entries.
const PAGE_SIZE: usize = 500;

/// The filter of an events request. An empty name matches everything.
struct EventFilter {
    /// The name of a VM or of an instance.
    vm: String,
    node: String,
    scope: VmScope,
}

/// A cursor that has delivered all events up to `after`.
struct Reader {
    handle: Handle,
    changes: watch::Receiver<u64>,
    after: u64,
    follow: bool,
    filter: Arc<EventFilter>,
    runtime: tokio::runtime::Handle,
}

impl ApiService {
    /// Streams the events after the requested number. Fails rather than skip an event.
    pub(crate) async fn events_after(
        &self,
        request: proto::EventsRequest,
    ) -> Result<impl Stream<Item = Result<proto::EventsReply, Status>> + use<>, Status> {
        check_size(limits::NAME, "vm", request.vm.len())?;
        check_size(limits::NAME, "node", request.node.len())?;
        self.await_fresh(request.freshness()).await?;
        let handle = self.handle()?;
        let proto::EventsRequest { after, follow, vm, node, newest, .. } = request;
        let skipped = self.read(|state, _| {
            let skipped = state.newest_event().saturating_sub(newest.into());
            if newest > 0 && Some(skipped) >= state.oldest_event() { skipped } else { 0 }
        });
        let after = after.max(skipped?);
        let reader = Reader {
            changes: handle.changes(),
            handle,
            after,
            follow,
            filter: Arc::new(EventFilter { vm, node, scope: VmScope::current() }),
            runtime: self.runtime.clone(),
        };
        Ok(stream::unfold(Some(reader), |reader| async move { reader?.next().await }))
    }
}

impl Reader {
    /// Returns the next page of events, or an error that ends the stream.
    async fn next(mut self) -> Option<(Result<proto::EventsReply, Status>, Option<Self>)> {
        loop {
            // Spawn, because a stream for another host is otherwise polled on the consensus thread.
            let handle = self.handle.clone();
            let after = self.after;
            let filter = self.filter.clone();
            let page = self.runtime.spawn(async move { handle.read(|state, _| page(state, after, &filter)) });
            let page = page.await.unwrap_or(Err(ProposeError::Stopped));
            match page.unwrap_or_else(|error| Err(to_status(&error))) {
                Err(status) => return Some((Err(status), None)),
                Ok(reply) if reply.until > self.after => {
                    self.after = reply.until;
                    return Some((Ok(reply), Some(self)));
                }
                Ok(_) if !self.follow => return None,
                Ok(_) => self.changes.changed().await.ok()?,
            }
        }
    }
}

impl EventFilter {
    fn includes(&self, event: &Event) -> bool {
        let is_of_instance = event.instance().is_some_and(|id| id.vm.as_str() == self.vm || id.to_string() == self.vm);
        let is_of_vm = is_of_instance || event.vm().is_some_and(|vm| vm.as_str() == self.vm);
        let is_of_node = event.node().is_some_and(|node| node.as_str() == self.node);
        let subject = event.instance().map(|id| &id.vm).or(event.vm());
        let is_visible = subject.map_or(!self.scope.is_limited(), |vm| self.scope.has_vm(vm.as_str()));
        is_visible && (self.vm.is_empty() || is_of_vm) && (self.node.is_empty() || is_of_node)
    }
}

/// Scans at most [`PAGE_SIZE`] events after number `after` and returns those that match the filter.
fn page(state: &State, after: u64, filter: &EventFilter) -> Result<proto::EventsReply, Status> {
    if let Some(oldest) = state.oldest_event().filter(|oldest| (1..oldest - 1).contains(&after)) {
        return Err(Status::out_of_range(format!(
            "events {} to {} are no longer retained; hint: request the events after {}",
            after + 1,
            oldest - 1,
            oldest - 1
        )));
    }
    let mut reply = proto::EventsReply { events: Vec::new(), until: after };
    for (number, event) in state.events_after(after).take(PAGE_SIZE) {
        reply.until = number;
        if filter.includes(&event) {
            reply.events.push(proto::Event {
                number,
                index: event.index,
                at: event.at.0,
                kind: event.kind().to_owned(),
                instance: event.instance().map_or_default(ToString::to_string),
                node: event.node().map_or_default(ToString::to_string),
                reason: Redaction { scope: &filter.scope, state }.reason_of(&event),
                vm: event.vm().map_or_default(ToString::to_string),
                person: event.user().unwrap_or_default().to_owned(),
                release: event.author().and_then(|author| crate::api::view::releases::of_manifest(author, event.at)),
            });
        }
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use blixard_core::state::MAX_EVENTS;
    use blixard_model::command::{Command, LogEntry, NewNode};
    use blixard_model::types::{ClusterId, Hash, Level, NodeId, NodeRole, Term, Timestamp};

    use super::*;

    fn all() -> EventFilter {
        EventFilter { vm: String::new(), node: String::new(), scope: VmScope::default() }
    }

    /// Returns a state with the given number of events, one per entry.
    fn after(events: u64) -> State {
        let first = NewNode {
            name: "alpha".parse().unwrap(),
            address: "127.0.0.1:1".parse().unwrap(),
            key: Hash::of(b"key"),
            understands: Level(1),
            role: NodeRole::Auto,
        };
        let cluster = ClusterId::from_bytes([7; 16]);
        let found =
            Command::Bootstrap { cluster, ca_certificate: vec![1], sealed_ca_key: vec![2], first, listed_servers: 1 };
        let turns = [false, true].map(|alive| Command::SetNodeAlive { node: NodeId(1), alive });
        let mut state = State::default();
        for (index, command) in (1..=events).zip(std::iter::once(&found).chain(turns.iter().cycle())) {
            let term = Term(1);
            let command = command.clone();
            state.apply(
                index,
                term,
                &LogEntry { at: Timestamp(index), decided_in: Some(term), request: None, command },
            );
        }
        state
    }

    #[test]
    fn pages_follow_each_other_without_a_gap() {
        let state = after(1200);
        let mut numbers = Vec::new();
        let mut until = 0;
        while let Some(page) = Some(page(&state, until, &all()).unwrap()).filter(|page| page.until > until) {
            assert!(page.events.len() <= PAGE_SIZE);
            numbers.extend(page.events.iter().map(|event| event.number));
            until = page.until;
        }
        assert_eq!(numbers, (1..=1200).collect::<Vec<_>>());
        let nobody = page(&state, 0, &EventFilter { node: "beta".to_owned(), ..all() }).unwrap();
        assert_eq!((nobody.events.len(), nobody.until), (0, PAGE_SIZE as u64), "the whole page was scanned");
    }

    #[test]
    fn a_missed_event_is_an_error_and_a_new_reader_starts_at_the_oldest() {
        let state = after(MAX_EVENTS as u64 + 10);
        assert_eq!(page(&state, 0, &all()).unwrap().events[0].number, 11);
        assert_eq!(page(&state, 10, &all()).unwrap().events[0].number, 11);
        let missed = page(&state, 9, &all()).unwrap_err();
        assert_eq!(missed.code(), tonic::Code::OutOfRange);
        assert!(
            missed.message().contains("10 to 10 are no longer retained; hint: request the events after 10"),
            "{missed}"
        );
    }
}
