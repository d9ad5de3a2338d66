//! VMs that are declared but never run.

use blixard_model::command::{Command, Presence};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Hypervisor, Labels};

/// Returns a command that declares a stopped VM.
pub fn put(name: &str, must: Option<Presence>) -> Command {
    Command::PutVm { name: name.parse().expect("a label"), spec: spec(name), running: false, must }
}

/// Returns the spec of a VM that no test server can run.
pub fn spec(name: &str) -> VmSpec {
    VmSpec {
        requires: Labels::from_iter([("payload".to_owned(), "x".repeat(120))]),
        ..VmSpec::new(vec![runner(name).parse().expect("a store path")], "x86_64-linux", Hypervisor::Qemu, 1, 512)
    }
}

/// Returns the runner path of the VM `name`.
pub fn runner(name: &str) -> String {
    format!("/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x-microvm-qemu-{name}-0")
}
