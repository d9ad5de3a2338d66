//! The relay, which copies volumes between hosts, and the memory of guests for a live [`migration`].
//! [`blixard_model::replication`] has the protocol for volumes.
//!
//! ```text
//!   guest ─▶ QEMU ─▶ image on the primary
//!              ╰─ mirror job ─ NBD ─▶ relay ══ mutual TLS ══▶ relay ─▶ copy on the standby
//! ```
//!
//! QEMU acknowledges a guest's write only after the relay has, and ignores any error that the relay reports. So the
//! relay never reports one: it waits. QEMU also sends unacknowledged writes again after a reconnect, so the relay can
//! exit at any time.
//!
//! Each instance has one thread, which does all IO on its volumes or its copy. That puts the guest's writes and the
//! resync in one order without a lock, and a slow disk or peer delays no other instance.

mod channel;
mod checksummed;
mod chunks;
mod handoff;
mod image;
mod mailbox;
pub mod migration;
mod pages;
mod primary;
pub mod qemu;
mod service;
mod standby;
pub mod wire;
mod worker;

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use blixard_host::account::AccountIds;
use blixard_host::run_dir::RunDir;
use blixard_host::volumes::VolumeDir;
use qemu::Hypervisors;
pub use service::Relay;

/// How long a guest's write waits for the standby before the primary asks to continue alone.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The host on which a relay runs.
pub struct RelaySettings {
    pub run_dir: RunDir,
    pub volumes: VolumeDir,
    /// The account that VMs run as.
    pub owner: AccountIds,
    pub listen: SocketAddr,
    /// The limit of each resync, in MiB/s.
    pub bandwidth_mib: Option<NonZeroU32>,
    /// The limit of a live migration, in MiB/s. Without one, it depends on the link between the two hosts.
    pub migration_bandwidth_mib: Option<NonZeroU32>,
    /// The interval at which each copy is compared with its volumes.
    pub compare_interval: Option<Duration>,
    pub stall_timeout: Duration,
    pub hypervisors: Arc<dyn Hypervisors>,
}
