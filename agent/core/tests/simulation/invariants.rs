//! The invariants, one function each.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::driver::{Committed, EntryContent, LogPosition, Membership, Message, RaftRole};
use blixard_model::types::RaftId;
use blixard_testkit::log_image::Image;
use raft::eraftpb::{Entry, MessageType};

use super::cluster::Removal;
use super::disk::Failed;
use super::members::Action;
use super::output::Output;
use super::server::Server;
use super::tally::Tally;

/// The observations so far.
#[derive(Default)]
pub struct Checker {
    seed: u64,
    /// The leader of each term, and its log when it was elected.
    leaders: BTreeMap<u64, (RaftId, Image)>,
    /// Each server's vote in each term.
    votes: BTreeMap<(RaftId, u64), u64>,
    /// The term last seen on each disk.
    terms: BTreeMap<u64, u64>,
    commits: BTreeMap<(RaftId, u64), u64>,
    entries: BTreeMap<(u64, u64), Entry>,
    committed: BTreeMap<u64, Committed>,
    /// The membership after each index that changed it.
    memberships: BTreeMap<u64, Membership>,
    pub acknowledged: BTreeMap<Vec<u8>, LogPosition>,
    pub counts: Counts,
    /// Servers that were asked for a snapshot before they could offer it, with the snapshot's index.
    early_snapshot_requests: BTreeSet<(RaftId, u64)>,
}

blixard_testkit::counters! {
    /// Coverage counters for events that the runs must contain.
    pub struct Counts {
        pub acknowledged: u64,
        pub elections: u64,
        pub crashes: u64,
        /// Failures that stopped a server, by kind.
        pub failed: Tally<Failed>,
        /// Clock jumps: bursts of more than one tick.
        pub jumps: u64,
        pub snapshots: u64,
        pub changes: u64,
        pub actions: Tally<Action>,
        pub reads: u64,
        /// Processes that were notified of a newer incarnation of their server.
        pub superseded: u64,
        pub after_install: AfterInstall,
    }
}

blixard_testkit::counters! {
    /// Counters for events on servers with a newly installed snapshot that was not readable yet.
    pub struct AfterInstall {
        pub elections: u64,
        /// The server was the leader, and a follower needed a snapshot.
        pub snapshot_requests: u64,
        pub crashes: u64,
    }
}

impl Checker {
    pub fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    pub fn record_bootstrap(&mut self, membership: &Membership) {
        self.memberships.insert(0, membership.clone());
    }

    pub fn count(&mut self, action: Action) {
        self.counts.actions.record(action);
    }

    pub fn last_acknowledged(&self) -> u64 {
        self.acknowledged.values().map(|position| position.index).max().unwrap_or(0)
    }

    /// Returns the last index that is known to be committed.
    pub fn last_committed(&self) -> u64 {
        self.committed.last_key_value().map_or(0, |(index, _)| *index)
    }

    /// Checks all invariants after an event on `server`.
    pub fn check(&mut self, server: &Server, output: &Output, servers: &[&Server]) {
        self.committed_entries_are_durable_on_a_quorum(&output.committed, servers);
        self.all_servers_apply_the_same(server, output);
        self.acknowledged_commands_are_committed(output);
        self.reads_are_linearizable(output);
        self.messages_wait_for_their_writes(server, &output.messages);
        self.no_server_votes_twice_in_a_term(server.id, &output.messages);
        self.logs_agree_wherever_they_have_the_same_term(server);
        self.check_disks(server);
        if server.is_up() {
            self.at_most_one_server_leads_a_term(server);
            self.terms_and_commits_never_go_back(server);
            self.membership_matches_applied_index(server);
            self.count_early_snapshot_requests(server);
        }
    }

    /// Checks the disks of `server` after an event or a crash.
    pub fn check_disks(&self, server: &Server) {
        self.a_log_has_no_gap_and_begins_where_the_store_is(server);
        self.no_store_is_ahead_of_its_log(server);
    }

    fn count_early_snapshot_requests(&mut self, server: &Server) {
        let leads = server.status().soft.role == RaftRole::Leader;
        if leads && server.store.installed && server.wants_checkpoint() {
            let is_new = self.early_snapshot_requests.insert((server.id, server.store.checkpoint.position.index));
            self.counts.after_install.snapshot_requests += u64::from(is_new);
        }
    }

    fn at_most_one_server_leads_a_term(&mut self, server: &Server) {
        let status = server.status();
        let image = &server.log.durable;
        // A single voter leads before its term is on disk. No other server has seen that term, and a crash reverts it.
        if status.soft.role == RaftRole::Leader && image.hard_state.term >= status.term {
            let (leader, _) = self.leaders.entry(status.term).or_insert_with(|| {
                self.counts.elections += 1;
                self.counts.after_install.elections += u64::from(server.store.installed);
                (server.id, image.clone())
            });
            assert_eq!(*leader, server.id, "seed {}: two servers lead term {}", self.seed, status.term);
        }
    }

    fn terms_and_commits_never_go_back(&mut self, server: &Server) {
        let seed = self.seed;
        let id = server.id;
        let status = server.status();
        let term = self.terms.entry(server.disk).or_default();
        // No other server has seen a term that this server has not written.
        let written = server.log.durable.hard_state.term;
        assert!(written >= *term, "seed {seed}: server {id} was in term {term}, and now wrote {written}");
        *term = written;
        let commit = self.commits.entry((id, server.boot)).or_default();
        assert!(status.commit >= *commit, "seed {seed}: server {id} takes back its commit of {commit}");
        *commit = status.commit;
    }

    fn logs_agree_wherever_they_have_the_same_term(&mut self, server: &Server) {
        // Older entries were checked when they were new.
        for entry in server.log.live.entries.iter().rev().take(3) {
            let known = self.entries.entry((entry.index, entry.term)).or_insert_with(|| entry.clone());
            assert_eq!(known, entry, "seed {}: two entries {} of term {}", self.seed, entry.index, entry.term);
        }
    }

    fn a_log_has_no_gap_and_begins_where_the_store_is(&self, server: &Server) {
        let image = &server.log.live;
        let gap = (image.base.index + 1..).zip(&image.entries).find(|(index, entry)| entry.index != *index);
        assert!(gap.is_none(), "seed {}: the log of server {} has a gap: {gap:?}", self.seed, server.id);
        let base = image.base.index;
        let held = server.store.checkpoint.position.index;
        assert!(base <= held, "seed {}: server {} lacks the entries between {held} and {base}", self.seed, server.id);
    }

    fn no_store_is_ahead_of_its_log(&self, server: &Server) {
        let held = server.store.checkpoint.position.index;
        let commit = server.log.durable.hard_state.commit;
        let fits = held <= commit || server.store.installed;
        assert!(fits, "seed {}: the store of server {} is at {held}, its log at {commit}", self.seed, server.id);
    }

    fn committed_entries_are_durable_on_a_quorum(&mut self, committed: &[Committed], servers: &[&Server]) {
        for entry in committed {
            let LogPosition { index, term } = entry.position;
            if self.committed.contains_key(&index) {
                continue;
            }
            let holds = |id: &&RaftId| {
                servers.iter().filter(|server| server.id == **id).any(|server| {
                    let is_stored = server.store.checkpoint.position.index >= index;
                    is_stored || server.log.durable.term_at(index) == Some(term)
                })
            };
            // A leader uses the membership that it has applied. The last change may have been in flight with this
            // entry.
            let voters: Vec<_> =
                self.memberships.range(..index).rev().take(2).map(|(_, membership)| &membership.voters).collect();
            let is_quorum = |voters: &&BTreeSet<RaftId>| voters.iter().filter(holds).count() * 2 > voters.len();
            let enough = voters.iter().any(is_quorum);
            assert!(enough, "seed {}: {index} committed on the disks of no quorum of {voters:?}", self.seed);
            if let EntryContent::Membership { change, .. } = &entry.content {
                self.counts.changes += 1;
                self.change(index, *change);
            }
        }
    }

    fn change(&mut self, index: u64, change: blixard_core::driver::MembershipChange) {
        use blixard_core::driver::MembershipChange as C;
        let mut next = self.memberships.last_key_value().expect("the cluster is bootstrapped").1.clone();
        match change {
            C::AddLearner(id) => _ = next.learners.insert(id),
            C::Promote(id) => _ = (next.learners.remove(&id), next.voters.insert(id)),
            C::Remove(id) => _ = (next.learners.remove(&id), next.voters.remove(&id)),
        }
        self.memberships.insert(index, next);
    }

    /// Checks that each membership derives from its predecessor and is the same on all servers. Quorums of consecutive
    /// memberships overlap, so there is only one cluster.
    fn membership_matches_applied_index(&self, server: &Server) {
        let Some((applied, membership)) = server.servers() else { return };
        let known = self.memberships.range(..=applied).next_back().map(|(_, membership)| membership);
        assert_eq!(Some(&membership), known, "seed {}: the servers as of {applied} on {}", self.seed, server.id);
    }

    /// Checks that a leader that removes a voter can reach a quorum of the remaining voters.
    pub fn no_removal_loses_the_quorum(&self, leader: RaftId, removal: &Removal) {
        let Removal { remaining: left, active: heard } = removal;
        let is_quorum = heard.len() * 2 > left.len();
        assert!(is_quorum, "seed {}: {leader} leaves {left:?}, of which it can reach only {heard:?}", self.seed);
    }

    /// Checks that a server that notifies another of its removal would still know of the removal after a crash.
    pub fn removal_is_durable_before_notification(&self, notifier: &Server, gone: RaftId) {
        let is_in = |servers: &Membership| servers.voters.contains(&gone) || servers.learners.contains(&gone);
        // A server that was never a member has no removal to check.
        if !self.memberships.values().any(is_in) {
            return;
        }

        let since = self.memberships.iter().rev().take_while(|(_, servers)| !is_in(servers)).last();
        let Some((index, _)) = since else { return };
        let held = notifier.log.durable.hard_state.commit.max(notifier.store.checkpoint.position.index);
        assert!(held >= *index, "seed {}: {gone} is told to leave, but would be needed again", self.seed);
    }

    fn all_servers_apply_the_same(&mut self, server: &Server, output: &Output) {
        for entry in &output.committed {
            let known = self.committed.entry(entry.position.index).or_insert_with(|| entry.clone());
            assert_eq!(known, entry, "seed {}: two entries committed at one index", self.seed);
        }
        let Some(state) = &output.installed else { return };
        self.counts.snapshots += 1;
        for (index, command) in &state.applied {
            let known = self.committed.get(index).map(|entry| &entry.content);
            let is_known = known == Some(&EntryContent::Command(command.clone()));
            assert!(is_known, "seed {}: server {} got a snapshot of another history", self.seed, server.id);
        }
    }

    fn acknowledged_commands_are_committed(&mut self, output: &Output) {
        for (command, position) in &output.acknowledged {
            let known = self.committed.get(&position.index).map(|entry| &entry.content);
            let is_known = known == Some(&EntryContent::Command(command.clone()));
            assert!(is_known, "seed {}: acknowledged at {position:?}, where {known:?} stands", self.seed);
            self.acknowledged.insert(command.clone(), *position);
        }
    }

    fn reads_are_linearizable(&mut self, output: &Output) {
        for (index, known) in &output.reads {
            assert!(index >= known, "seed {}: read at {index} what was acknowledged up to {known}", self.seed);
            self.counts.reads += 1;
        }
    }

    fn messages_wait_for_their_writes(&self, server: &Server, messages: &[Message]) {
        let image = &server.log.durable;
        for message in messages {
            let term = image.hard_state.term;
            let vote = image.hard_state.vote;
            let is_written = match message.msg_type() {
                MessageType::MsgRequestVote => term > message.term || (term == message.term && vote == message.from),
                MessageType::MsgRequestVoteResponse if !message.reject => {
                    term > message.term || (term == message.term && vote == message.to)
                }
                MessageType::MsgAppendResponse if !message.reject => self.is_acknowledgement_durable(server, message),
                MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse => {
                    term >= message.term
                }
                _ => true,
            };
            let shown = super::world::format_message(message);
            assert!(is_written, "seed {}: {shown} is sent before it is on disk: {:?}", self.seed, image.hard_state);
        }
    }

    /// Returns whether the log on disk matches the leader's log up to the index that `response` acknowledges.
    ///
    /// One write may cover an entry, its acknowledgement, and the entry that overwrote it in a later term. The log then
    /// differs from that leader's at an earlier index. Such a response is no worse than a long-delayed one: the entry
    /// was in the in-memory log at each of this server's votes since. A leader elected without the entry proves that no
    /// quorum acknowledged it.
    fn is_acknowledgement_durable(&self, server: &Server, response: &Message) -> bool {
        let image = &server.log.durable;
        let term = response.term;
        if server.store.checkpoint.position.index >= response.index {
            return true;
        }
        let Some((_, began)) = self.leaders.get(&term) else { return false };
        let last = image.last().min(response.index);
        let of_leader = match (last > began.last(), began.term_at(last)) {
            (true, _) => Some(term),
            (false, None) => self.committed.get(&last).map(|entry| entry.position.term),
            (false, known) => known,
        };
        let is_replaced = image.hard_state.term > term;
        if image.term_at(last) == of_leader { last == response.index } else { is_replaced }
    }

    fn no_server_votes_twice_in_a_term(&mut self, id: RaftId, messages: &[Message]) {
        for message in messages {
            let vote = match message.msg_type() {
                MessageType::MsgRequestVote => message.from,
                MessageType::MsgRequestVoteResponse if !message.reject => message.to,
                _ => continue,
            };
            let known = *self.votes.entry((id, message.term)).or_insert(vote);
            assert_eq!(known, vote, "seed {}: server {id} votes twice in term {}", self.seed, message.term);
        }
    }

    /// Checks that `server` has applied every acknowledged command exactly once.
    pub fn nothing_acknowledged_is_lost(&self, server: &Server) {
        let commands = server.commands();
        for command in self.acknowledged.keys() {
            let count = commands.iter().filter(|other| *other == command).count();
            assert_eq!(count, 1, "seed {}: server {} applied {command:?} {count} times", self.seed, server.id);
        }
    }
}
