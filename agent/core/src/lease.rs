//! Leases: a node may run automatic instances while the leader renews its lease. The leader keeps them in memory; only
//! their end enters the log.
//!
//! ```text
//!            the node (keep)                         the leader (grants)
//!   fence is empty, draws a nonce ── Arm ──▶ its next epoch
//!   fence is armed ◀──────────────────────── as the node applies it
//!   notes `sent` ──────────────────── renew ▶ a quorum confirms that it leads, after that: granted
//!   D = sent + lease ◀────────────── granted  notes when
//!                                             nothing granted for as long as `wait`: marks it, then Fence
//! ```
//!
//! The node's agent asks the leader for a renewal, and tells its fence when it *asked*. So the time that the request
//! takes, also by way of another server, only shortens the lease. The leader grants it once a round of reads that began
//! after the request has confirmed that it leads.
//!
//! A new leader takes it that all leases were renewed when it began. A node without a renewal for W (`waitMs` of the
//! terms that it armed with) is marked and renewed no more. Then the decision `Fence` ends its epoch and frees its
//! automatic instances. Other commands that end an epoch (`ConfirmDead`, the removal of a dead node) are refused until
//! W is over, too.
//!
//! W covers the lease and the time to kill, on clocks that differ by half a percent. That is enough, whichever server
//! leads:
//!
//! * The same leader has waited for W since it renewed last.
//! * An earlier leader had its round confirmed by a server that then voted for the new one. So the node asked before
//!   that election, and the new leader waits from then on.
//! * A later leader has applied `Fence` before it renews anything.
//!
//! Takeover is **frozen** while more than a third of the nodes that answer or have a lease are silent at once: then it
//! is likelier that the network is lost. It goes on when they return, or when a person says so. A node counts as silent
//! once it wasn't renewed for the length of its lease. So no epoch ends that wasn't weighed like this, however short
//! the leases are.
//!
//! `core/tests/fencing` simulates all of this: the real state, fences, leases, `reconcile` and `schedule`, with units,
//! clocks that drift, pauses, restarts, changes of the leader, and clusters that begin anew. Each rule has a scenario,
//! and a mutation that breaks it.

mod grants;
mod liveness;
pub mod margin;
pub mod renewal;

pub use grants::{Denial, Grants};
pub use liveness::Liveness;
