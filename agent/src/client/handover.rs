//! Waits until an instance has migrated, or has switched to a copy of its volumes. The cluster does that with or without
//! this process.

use std::cell::Cell;
use std::time::{Duration, Instant};

use blixard_proto::api as proto;
use blixard_proto::state::{InstanceState, MigrationPhase, StandbyPurpose};
use blixard_sys::ErrorText;

use super::connect;
use super::wait::{WaitState, watch_with_meter};
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;
use crate::output::migrations;
use crate::output::volumes::{copy_progress, plain};

/// How long the agent may be unreachable, for example while it restarts.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(250);
/// The kind of the event that has the reason why a move has failed.
const MOVE_FAILED: &str = "move-failed";

/// The switch of the instance `name` to the host `to`, which `begun` has acknowledged.
pub struct AwaitedHandover<'a> {
    pub name: &'a str,
    pub to: &'a str,
    pub begun: proto::MoveReply,
}

impl AwaitedHandover<'_> {
    /// Waits until the instance runs on the target, or until a stopped instance has its volumes there.
    pub async fn wait(&self, options: &WriteOptions) -> CliResult {
        let Self { name, to, .. } = self;
        tokio::select! {
            ended = self.follow(options) => ended,
            _ = tokio::signal::ctrl_c() => Err(CliError::Aborted(format!(
                "interrupted; the move of {name} to {to} continues\n\
                 hint: `blixard status` shows its progress, and `blixard vm move {name} --cancel` ends it"
            ))),
        }
    }

    /// Watches the status until the handover has ended. Reconnects if the agent is briefly unreachable.
    async fn follow(&self, options: &WriteOptions) -> CliResult {
        let has_contact = Cell::new(false);
        let is_dropped = Cell::new(false);
        let progress = |status: &proto::StatusReply| {
            has_contact.set(true);
            let Some(progress) = self.progress(status) else {
                // The reason is not in the status, so it is read from the events once the watch has ended.
                is_dropped.set(true);
                return WaitState::Failed(String::new());
            };
            progress
        };
        let measure = |status: &proto::StatusReply| self.meter_line(status);
        let done = |status: &proto::StatusReply| self.success_message(status);

        let mut last_contact = Instant::now();
        loop {
            let watched = match connect(options.path()).await {
                Ok(client) => watch_with_meter(progress, measure, client, options.path(), options.output, done).await,
                Err(error) => Err(CliError::Connect(error)),
            };
            if has_contact.take() {
                last_contact = Instant::now();
            }

            match watched {
                Err(_) if is_dropped.get() => return Err(CliError::Aborted(self.why_dropped(options).await)),
                Err(error) if error.is_unreachable() && last_contact.elapsed() < RECONNECT_TIMEOUT => {
                    tokio::time::sleep(RECONNECT_INTERVAL).await;
                }
                ended => return ended,
            }
        }
    }

    /// Returns the progress of the copy of the volumes, or else that of the live migration.
    fn meter_line(&self, status: &proto::StatusReply) -> Option<String> {
        let shown = self.find(status)?;
        copy_progress(shown).or_else(|| migrations::line(shown))
    }

    /// Returns the message for a handover that has completed.
    fn success_message(&self, status: &proto::StatusReply) -> String {
        let Self { name, to, begun } = self;
        if let Some(shown) = self.find(status) {
            if begun.live
                && let Some(last) = &shown.last_migration
                && last.error.is_empty()
            {
                return format!("{name} has migrated to {to}: that {}", migrations::outcome(last));
            }
            if shown.state() == Some(InstanceState::Running) {
                return format!("{name} is running on {to}");
            }
        }
        format!("the volumes of {name} are on {to}")
    }

    fn find<'a>(&self, status: &'a proto::StatusReply) -> Option<&'a proto::Instance> {
        status.instances.iter().find(|shown| shown.name == self.name)
    }

    /// Returns the progress, or `None` if the cluster has dropped the move.
    fn progress(&self, status: &proto::StatusReply) -> Option<WaitState> {
        let Self { name, to, begun } = self;
        if status.cluster.as_ref().is_none_or(|cluster| cluster.applied < begun.index) {
            return Some(WaitState::Pending("waiting for a quorum".to_owned()));
        }
        let Some(shown) = self.find(status) else { return Some(WaitState::Failed(format!("{name} was removed"))) };
        let why = if shown.reason.is_empty() { String::new() } else { format!(": {}", shown.reason) };
        let text = format!("{name} is {}{why}", shown.state);
        let is_moving =
            |standby: &proto::Standby| standby.host == *to && standby.purpose() == Some(StandbyPurpose::Move);
        // A failed disk turns a live migration into a restart.
        let is_restart = shown.last_migration.as_ref().is_none_or(|last| !last.error.is_empty())
            && (shown.volumes_host == *to || shown.standby.as_ref().is_some_and(is_moving));
        if begun.live && shown.migration.is_none() && !is_restart {
            return Some(self.end_of_migration(shown, &text));
        }
        Some(match shown.state() {
            _ if shown.migration.as_ref().is_some_and(|one| one.phase() != Some(MigrationPhase::Waiting)) => {
                WaitState::Pending(text)
            }
            _ if begun.live && !begun.with_volumes => WaitState::Pending(text),
            _ if shown.volumes_host != *to && !shown.standby.as_ref().is_some_and(is_moving) => return None,
            _ if shown.volumes_host != *to || shown.installing_copy => {
                let stuck = status.problem_details.iter().find(|problem| problem.is_stuck_move_of(name));
                WaitState::Pending(stuck.map_or(text, |problem| plain(&problem.line())))
            }
            Some(InstanceState::Running) => WaitState::Done,
            Some(InstanceState::Stopped | InstanceState::Failed) if shown.node.is_empty() => WaitState::Done,
            Some(InstanceState::Stopped | InstanceState::Failed) => {
                WaitState::Failed(format!("{name} has moved to {to}, but is {}{why}", shown.state))
            }
            _ => WaitState::Pending(text),
        })
    }

    /// `text` is the instance's state.
    fn end_of_migration(&self, shown: &proto::Instance, text: &str) -> WaitState {
        let Self { name, to, .. } = self;
        match &shown.last_migration {
            Some(last) if last.error.is_empty() && shown.node == *to => WaitState::Done,
            Some(last) if !last.error.is_empty() => {
                let why = ErrorText::parse(&last.error).or_hint(&format!("pass --no-live to restart it on {to}"));
                WaitState::Failed(format!("cannot migrate {name} to {to}, so it stays on {}: {why}", shown.node))
            }
            _ => WaitState::Failed(format!(
                "cannot migrate {name} to {to}: {text}\nhint: see `blixard events --vm {name}`"
            )),
        }
    }

    async fn why_dropped(&self, options: &WriteOptions) -> String {
        let Self { name, to, .. } = self;
        match self.failure(options).await {
            Some(why) => format!("cannot move {name} to {to}: {why}"),
            None => format!(
                "the move of {name} to {to} was cancelled, or {to} can no longer run it\nhint: see `blixard explain {name}`"
            ),
        }
    }

    /// Returns the reason of the move's failure, if it has failed and the events can be read.
    async fn failure(&self, options: &WriteOptions) -> Option<String> {
        let vm = self.name.to_owned();
        let node = self.to.to_owned();
        let request = proto::EventsRequest { after: self.begun.last_event, vm, node, ..<_>::default() };
        let mut replies = connect(options.path()).await.ok()?.events(request).await.ok()?.into_inner();
        loop {
            let mut events = replies.message().await.ok()??.events.into_iter();
            if let Some(event) = events.find(|event| event.kind == MOVE_FAILED) {
                return Some(event.reason);
            }
        }
    }
}
