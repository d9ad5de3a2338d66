//! The shutdown of the whole cluster. The leader's steps are in `schedule::maintenance::shutdown`.
//!
//! ```text
//!   operator ──▶ Stopping ── all stopped, or timeout ──▶ PoweringOff
//!                   │                                        │
//!                   ╰────────── the power returns ───────────┴──▶ Starting ── the hosts are back, or timeout ──▶ done
//! ```
//!
//! 1. Nothing is placed or moved while there is a shutdown.
//! 2. A host powers off only in the boot that the cluster knew before the shutdown ended.
//! 3. A shutdown that a power cut has interrupted does not continue. While guests are stopping, it takes the boots of
//!    half of the servers to show that, because a single host may just have crashed. Afterwards, any boot does.

use std::collections::BTreeSet;

use blixard_model::command::{Reply, ShutdownStep};
use blixard_model::types::{Hash, NodeId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::state::{ClusterEvent, State, StopReason};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Shutdown {
    /// When it was requested. This identifies the shutdown.
    pub began: Timestamp,
    pub timeout_seconds: u32,
    pub phase: ShutdownPhase,
    /// The hosts that are to power off, and have not booted since.
    pub hosts: BTreeSet<NodeId>,
}

/// Append new variants at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ShutdownPhase {
    Stopping,
    PoweringOff,
    /// A host has booted. Instances wait for the other hosts, because the first ones would get all of them.
    Starting {
        since: Timestamp,
    },
}

impl State {
    pub fn shutdown(&self) -> Option<&Shutdown> {
        self.cluster.as_ref()?.shutdown.as_ref()
    }

    /// Returns the shutdown in which the host of `node` is to power off. `boot` identifies its current boot.
    pub fn shutdown_of(&self, node: NodeId, boot: Hash) -> Option<&Shutdown> {
        let is_known_boot = self.nodes.get(&node).is_some_and(|member| member.boot == Some(boot));
        self.shutdown().filter(|shutdown| is_known_boot && !matches!(shutdown.phase, ShutdownPhase::Starting { .. }))
    }

    /// Starts a shutdown, unless one is in progress. It cancels a rolling reboot.
    pub(in crate::state) fn begin_shutdown(&mut self, timeout_seconds: u32, at: Timestamp) -> Reply {
        if self.shutdown().is_none_or(|shutdown| matches!(shutdown.phase, ShutdownPhase::Starting { .. })) {
            // This is refused if there is none.
            let _ = self.halt_reboots(None);
            let hosts = self.alive_nodes().collect();
            self.set_shutdown(Some(Shutdown { began: at, timeout_seconds, phase: ShutdownPhase::Stopping, hosts }));
            self.record_cluster_event(ClusterEvent::ShutdownStarted);
        }
        Reply::Done
    }

    pub(in crate::state) fn cancel_shutdown(&mut self) -> Reply {
        if self.shutdown().is_some() {
            self.set_shutdown(None);
            self.record_cluster_event(ClusterEvent::ShutdownEnded);
        }
        Reply::Done
    }

    /// Applies a step. One that a boot or a cancellation has overtaken is ignored.
    pub(in crate::state) fn step_shutdown(&mut self, began: Timestamp, step: &ShutdownStep, at: Timestamp) -> Reply {
        let Some(shutdown) = self.shutdown().filter(|shutdown| shutdown.began == began).cloned() else {
            return Reply::Done;
        };
        match (shutdown.phase, step) {
            (ShutdownPhase::Stopping, ShutdownStep::Stop(instances)) => {
                for id in instances {
                    self.begin_stop(id, StopReason::ClusterShutdown, at);
                }
            }
            (ShutdownPhase::Stopping, ShutdownStep::PowerOff) => {
                let hosts = self.alive_nodes().collect();
                self.set_shutdown(Some(Shutdown { phase: ShutdownPhase::PoweringOff, hosts, ..shutdown }));
                self.record_cluster_event(ClusterEvent::PoweringOff);
            }
            (ShutdownPhase::Starting { .. }, ShutdownStep::Finish) => return self.cancel_shutdown(),
            _ => {}
        }
        Reply::Done
    }

    pub(in crate::state) fn record_boot_in_shutdown(&mut self, node: NodeId, at: Timestamp) {
        let Some(mut shutdown) = self.shutdown().cloned() else { return };
        shutdown.hosts.remove(&node);
        let still_up = self.servers().filter(|(server, _)| shutdown.hosts.contains(server)).count();
        shutdown.phase = match shutdown.phase {
            ShutdownPhase::Stopping if 2 * still_up > self.servers().count() => ShutdownPhase::Stopping,
            ShutdownPhase::Stopping | ShutdownPhase::PoweringOff => ShutdownPhase::Starting { since: at },
            starting @ ShutdownPhase::Starting { .. } => starting,
        };
        self.set_shutdown(Some(shutdown));
    }

    fn set_shutdown(&mut self, shutdown: Option<Shutdown>) {
        self.cluster.as_mut().expect("commands are applied only after the bootstrap").shutdown = shutdown;
        self.dirty.cluster = true;
    }
}
