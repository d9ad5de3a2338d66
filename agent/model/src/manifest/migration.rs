//! Whether and how a VM migrates live.

use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

const DEFAULT_MAX_PAUSE_MS: u16 = 100;
const DEFAULT_TIMEOUT_SECONDS: u16 = 900;

/// Whether a running guest moves by live migration or by a restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LiveMode {
    /// Live where that is possible. In a request, this selects the VM's own mode.
    #[default]
    Auto,
    Always,
    Never,
}

impl LiveMode {
    /// Returns the mode of a request that may leave the choice to `default`.
    #[must_use]
    pub fn or(self, default: Self) -> Self {
        if self == Self::Auto { default } else { self }
    }
}

/// The `migration` field of a VM. Its fields are documented in docs/reference/formats.md.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct MigrationPolicy {
    pub live: LiveMode,
    pub max_pause_ms: Option<NonZeroU16>,
    pub timeout_seconds: Option<NonZeroU16>,
}

impl MigrationPolicy {
    /// Returns the time that the last part of the memory may take to send, during which the guest is paused.
    pub fn max_pause_ms(self) -> u16 {
        self.max_pause_ms.map_or(DEFAULT_MAX_PAUSE_MS, NonZeroU16::get)
    }

    /// Returns the limit for copying the memory.
    pub fn timeout_seconds(self) -> u16 {
        self.timeout_seconds.map_or(DEFAULT_TIMEOUT_SECONDS, NonZeroU16::get)
    }
}
