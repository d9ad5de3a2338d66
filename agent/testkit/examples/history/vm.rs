//! Represents a register as a VM.

use blixard_history::{Change, Presence};
use blixard_model::manifest::VmSpec;
use blixard_model::types::Hypervisor;
use blixard_proto::api::ERROR_CODE;
use tonic::Status;

/// Returns a VM whose disk size is the written value. It fits on no host, so it never runs.
pub fn spec(register: &str, content: u64) -> VmSpec {
    let runner = format!("/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x-microvm-qemu-{register}-0");
    VmSpec {
        disk_mib: content,
        kvm: false,
        ..VmSpec::new(vec![runner.parse().expect("the store path is valid")], "x86_64-linux", Hypervisor::Qemu, 1, 1)
    }
}

/// Smallest value written. Larger than the disk of any host.
pub const MIN_CONTENT: u64 = 1 << 40;

/// Returns whether the state rejected this change because of the register's value.
///
/// Below feature level 7 a refusal has no code, but its text is frozen.
pub fn is_refused_by_value(change: Change, status: &Status) -> bool {
    let (code, legacy_text) = match change {
        Change::Put { must: Some(Presence::Absent), .. } => ("vm-exists", "there is a VM"),
        _ => ("vm-not-found", "there is no VM"),
    };
    match status.metadata().get(ERROR_CODE) {
        Some(found) => found == code,
        None => status.message().contains(legacy_text),
    }
}

/// Returns whether an error message guarantees that the change was not applied.
pub fn guarantees_no_change(message: &str) -> bool {
    // "no leader took it" is the wording of released agents.
    ["no leader accepted the request", "no leader took it", "this agent is stopping", "this host is not a member yet"]
        .iter()
        .any(|words| message.starts_with(words))
}
