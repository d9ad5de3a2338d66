//! Leases: a node may run automatic instances only while the leader renews its lease. The leader tracks leases in
//! memory; only their expiry enters the log.
//!
//! ```text
//!            node (renewal)                           leader (grants)
//!   fence is empty, makes a nonce ── Arm ───▶ next node epoch
//!   fence is armed ◀───────────────────────── when the node applies the entry
//!   records `sent` ───────────────── renew ─▶ a quorum confirms leadership, then the lease is granted
//!   D = sent + lease ◀────────────── granted  records the time
//!                                             no grant for `wait`: marks the node, then proposes Fence
//! ```
//!
//! The node's agent requests a renewal from the leader, and gives its fence the time at which it *sent* the request. So
//! latency, including forwarding by another server, can only shorten the lease. The leader grants the renewal once a
//! read round that started after the request has confirmed its leadership. That needs no disk.
//!
//! A new leader assumes that all leases were renewed when its term began. A node without a renewal for W (see
//! [`failover_wait`]) is marked and gets no further renewals. The `Fence` decision then ends its epoch and
//! releases its automatic instances. Other commands that end an epoch (`ConfirmDead`, removal of a dead node) are also
//! rejected until W has elapsed.
//!
//! W covers the lease, the kill timeout and a reset by the watchdog device, with a clock rate error of 0.5%. That is
//! sufficient whichever server leads:
//!
//! * The same leader has waited for W since its last grant.
//! * An earlier leader's read round was confirmed by a server that later voted for the new leader. So the node sent its
//!   request before that election, and the new leader's wait starts no earlier than the election.
//! * A later leader applies `Fence` before it renews any lease.
//!
//! Failover is **frozen** while more than a third of the nodes that are reachable or hold a lease are unreachable at
//! once, because a network failure is then the more likely cause. It resumes when the nodes return or an operator
//! resumes it. A node counts as unreachable after one lease duration without a renewal. So this check precedes the end
//! of every epoch, however short the leases are. When enough nodes have returned, the others get a few seconds to renew
//! their leases, because their instances may be suspended.
//!
//! `core/tests/fencing` simulates the protocol with the real state, fences, leases, `reconcile` and `schedule`, under
//! clock drift, pauses, restarts, leader changes and new cluster epochs. Each rule has a scenario and a mutation that
//! breaks it.

mod grants;
mod liveness;
pub mod margin;
pub mod renewal;

pub use grants::{Grants, RenewalError, failover_wait, freeze_decision, is_frozen_without, uses_shared_storage};
pub use liveness::Liveness;
