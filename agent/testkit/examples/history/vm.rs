//! A register, which is a VM.

use blixard_core::manifest::VmSpec;
use blixard_core::types::Hypervisor;
use blixard_history::{Change, Presence};

/// A VM that says by the size of its volumes what was written, and that no host has room for, whether it is to run or not.
pub fn spec(register: &str, content: u64) -> VmSpec {
    let runner = format!("/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x-microvm-qemu-{register}-0");
    VmSpec {
        disk_mib: content,
        kvm: false,
        ..VmSpec::new(vec![runner.parse().expect("it is a store path")], "x86_64-linux", Hypervisor::Qemu, 1, 1)
    }
}

/// The least that is written: more than any host has.
pub const LEAST_CONTENT: u64 = 1 << 40;

/// The text by which the state refuses this change because of the register's value.
pub fn refusal(change: Change) -> &'static str {
    match change {
        Change::Put { must: Some(Presence::Absent), .. } => "there is a VM",
        _ => "there is no VM",
    }
}

/// Whether an agent that couldn't take a change says so for certain.
pub fn says_nothing_was_changed(message: &str) -> bool {
    ["no leader took it", "this agent is stopping", "this host is not a member yet"]
        .iter()
        .any(|words| message.starts_with(words))
}
