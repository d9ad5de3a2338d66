//! Who has asked for which release, and in which order. No restore takes this record back, and no host can read it.

use blixard_model::types::{InstanceId, StorePath, VmName};

/// How a release came to be a VM's target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// A manifest that nobody knew to be an earlier one became current, because a host had booted with it.
    Boot,
    /// A new manifest from a live switch, `apply`, `manifest rollback`, `manifest accept`, or most hosts' switch back.
    Manifest,
    /// `vm update` of an update that was waiting or had halted.
    Update,
    /// `vm rollback`, or the `vm update` that undoes one.
    Rollback,
}

impl Cause {
    /// Returns whether the cause chooses a release, as opposed to starting an update that was chosen earlier.
    pub fn is_choice(self) -> bool {
        self != Self::Update
    }

    /// Returns whether data may return to a runner that it has left.
    pub fn is_asked(self) -> bool {
        matches!(self, Self::Manifest | Self::Rollback)
    }

    /// Returns whether a data directory may be left behind.
    pub fn is_by_hand(self) -> bool {
        matches!(self, Self::Update | Self::Rollback)
    }
}

#[derive(Clone, Debug)]
struct Request {
    vm: VmName,
    runners: Vec<StorePath>,
    cause: Cause,
}

#[derive(Clone, Debug, Default)]
pub struct Requests(Vec<Request>);

impl Requests {
    pub fn record(&mut self, vm: &VmName, runners: &[StorePath], cause: Cause) {
        self.0.push(Request { vm: vm.clone(), runners: runners.to_vec(), cause });
    }

    /// Returns the position of the first request, from position `from` on, that gives `runner` to an instance for a
    /// cause that `counts`.
    pub fn first(&self, from: usize, id: &InstanceId, runner: &StorePath, counts: fn(Cause) -> bool) -> Option<usize> {
        let is_match = |request: &Request| {
            request.vm == id.vm && request.runners.get(usize::from(id.replica)) == Some(runner) && counts(request.cause)
        };
        self.0[from..].iter().position(is_match).map(|offset| from + offset)
    }
}
