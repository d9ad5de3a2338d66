//! The tables that store the state's rows.

use blixard_model::types::Level;
use serde::{Deserialize, Serialize};

use crate::state::replay::levels::{ROLLOUTS_SINCE, VOLUMES_SINCE};

/// A table of the store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum StateTable {
    /// One row, with an empty key.
    Cluster,
    /// One row, with an empty key.
    Counters,
    Nodes,
    Workers,
    WorkerStatus,
    Vms,
    /// Instances. One that was never placed usually has no row and is implied by its VM.
    Placements,
    Tasks,
    Manifests,
    Held,
    /// One row, with an empty key.
    Check,
    /// One row, with an empty key: the client sessions. It changes with every request, so it is left out of an entry's
    /// changes; use [`State::sessions_row`].
    Sessions,
    Tokens,
    Leases,
    /// Events, keyed by number.
    Events,
    Kept,
    Directories,
    Rollouts,
    Earlier,
    /// One row, with an empty key.
    Reboots,
    /// The scheduled time of the last run of each scheduled task, keyed by name.
    Occasions,
    /// The files that guests have saved.
    Files,
    Users,
    Traces,
    /// The list of parts of each uploaded manifest, keyed by the manifest's hash.
    ManifestContents,
    /// Slices of encoded manifests, keyed by their hash.
    ManifestParts,
    /// Who has declared each VM, keyed by its name.
    Releases,
    #[cfg(feature = "next-level")]
    Greetings,
}

impl StateTable {
    pub const ALL: [Self; if cfg!(feature = "next-level") { 28 } else { 27 }] = [
        Self::Cluster,
        Self::Counters,
        Self::Nodes,
        Self::Workers,
        Self::WorkerStatus,
        Self::Vms,
        Self::Placements,
        Self::Tasks,
        Self::Manifests,
        Self::Held,
        Self::Check,
        Self::Sessions,
        Self::Tokens,
        Self::Leases,
        Self::Events,
        Self::Kept,
        Self::Directories,
        Self::Rollouts,
        Self::Earlier,
        Self::Reboots,
        Self::Occasions,
        Self::Files,
        Self::Users,
        Self::Traces,
        Self::ManifestContents,
        Self::ManifestParts,
        Self::Releases,
        #[cfg(feature = "next-level")]
        Self::Greetings,
    ];

    /// Returns the feature level that introduced the table.
    pub const fn since(self) -> Level {
        match self {
            Self::Cluster
            | Self::Counters
            | Self::Nodes
            | Self::Workers
            | Self::WorkerStatus
            | Self::Vms
            | Self::Placements
            | Self::Tasks
            | Self::Manifests
            | Self::Held
            | Self::Check
            | Self::Sessions
            | Self::Tokens
            | Self::Leases
            | Self::Events => Level::OLDEST,
            Self::Kept | Self::Directories => VOLUMES_SINCE,
            Self::Rollouts | Self::Earlier | Self::Reboots => ROLLOUTS_SINCE,
            Self::Occasions => Level(4),
            Self::Files => Level(5),
            Self::Users | Self::Traces => Level(6),
            Self::ManifestContents | Self::ManifestParts => blixard_model::command::MANIFEST_PARTS_SINCE,
            Self::Releases => blixard_model::author::AUTHORS_SINCE,
            #[cfg(feature = "next-level")]
            Self::Greetings => Level(13),
        }
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Counters => "counters",
            Self::Nodes => "nodes",
            Self::Workers => "workers",
            Self::WorkerStatus => "worker_status",
            Self::Vms => "vms",
            Self::Placements => "placements",
            Self::Tasks => "tasks",
            Self::Manifests => "manifests",
            Self::Held => "held",
            Self::Check => "check",
            Self::Sessions => "sessions",
            Self::Tokens => "tokens",
            Self::Leases => "leases",
            Self::Events => "events",
            Self::Kept => "kept",
            Self::Directories => "directories",
            Self::Rollouts => "rollouts",
            Self::Earlier => "earlier",
            Self::Reboots => "reboots",
            Self::Occasions => "occasions",
            Self::Files => "files",
            Self::Users => "users",
            Self::Traces => "traces",
            Self::ManifestContents => "manifest_contents",
            Self::ManifestParts => "manifest_parts",
            Self::Releases => "releases",
            #[cfg(feature = "next-level")]
            Self::Greetings => "greetings",
        }
    }
}
