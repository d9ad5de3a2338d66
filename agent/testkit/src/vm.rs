//! VMs that are written, and that nobody runs.

use blixard_core::command::{Command, Presence};
use blixard_core::manifest::VmSpec;
use blixard_core::types::{Hypervisor, Labels};

/// A VM that is written, and not run.
pub fn put(name: &str, must: Option<Presence>) -> Command {
    Command::PutVm { name: name.parse().expect("a label"), spec: spec(name), running: false, must }
}

/// A VM that no server of a test would run, with the runner of that name.
pub fn spec(name: &str) -> VmSpec {
    VmSpec {
        requires: Labels::from_iter([("payload".to_owned(), "x".repeat(120))]),
        ..VmSpec::new(vec![runner(name).parse().expect("a store path")], "x86_64-linux", Hypervisor::Qemu, 1, 512)
    }
}

/// The runner of that VM.
pub fn runner(name: &str) -> String {
    format!("/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x-microvm-qemu-{name}-0")
}
