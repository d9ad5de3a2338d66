//! The API for the CLI, the web UI and other gRPC clients, generated from `api.proto`.

#[allow(clippy::pedantic, reason = "generated code")]
mod generated {
    include!("../generated/blixard.api.v1.rs");
}

pub use generated::*;

/// The header in which the CLI, running as root, names the user who invoked sudo.
pub const SUDO_USER: &str = "blixard-sudo-user";
/// The metadata key under which a failed call has the stable code of its error, if the code is known.
pub const ERROR_CODE: &str = "blixard-code";
/// Maximum response size that clients accept. The status of a large cluster exceeds tonic's default of 4 MiB.
pub const MAX_REPLY_BYTES: usize = 64 << 20;

impl Worker {
    /// Returns the host's CPUs before overcommit. Agents without overcommit send no `max_vcpus`.
    pub fn cpus_before_overcommit(&self) -> u64 {
        if self.max_vcpus > 0 { self.max_vcpus.into() } else { self.cpus.map_or(0, |cpus| cpus.total) }
    }
}
