//! A view of the state for code that visits many instances in order.

use std::cell::RefCell;
use std::ops::Deref;
use std::rc::Rc;

use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, VmName};

use super::{State, Vm};

/// The state, with the declarations of the last VM kept decoded. A declaration has one runner per replica, so decoding
/// it for each replica takes quadratic time.
pub struct CachedState<'a> {
    state: &'a State,
    last: RefCell<Option<(VmName, Option<Decoded>)>>,
}

#[derive(Clone)]
struct Decoded {
    vm: Rc<Vm>,
    declared: Rc<VmSpec>,
    /// The spec that an unfinished rollout replaces.
    last_good: Option<Rc<VmSpec>>,
}

impl<'a> CachedState<'a> {
    pub const fn new(state: &'a State) -> Self {
        Self { state, last: RefCell::new(None) }
    }

    /// Like [`State::declaring_vm`].
    pub fn declaring_vm(&self, id: &InstanceId) -> Option<Rc<Vm>> {
        self.decoded(id).map(|decoded| decoded.vm)
    }

    /// Like [`State::desired_spec`].
    pub fn desired_spec(&self, id: &InstanceId) -> Option<Rc<VmSpec>> {
        let decoded = self.decoded(id).filter(|decoded| decoded.vm.running)?;
        if self.state.uses_previous_spec(id) { decoded.last_good } else { Some(decoded.declared) }
    }

    fn decoded(&self, id: &InstanceId) -> Option<Decoded> {
        let mut last = self.last.borrow_mut();
        if last.as_ref().is_none_or(|(name, _)| *name != id.vm) {
            let last_good = self.state.rollouts.get(&id.vm).map(|rollout| Rc::new(rollout.last_good.clone()));
            let decode = |vm: Vm| Decoded { declared: Rc::new(vm.spec.clone()), vm: Rc::new(vm), last_good };
            *last = Some((id.vm.clone(), self.state.vm(&id.vm).map(decode)));
        }
        last.as_ref()?.1.clone().filter(|decoded| usize::from(id.replica) < decoded.declared.runners.len())
    }
}

impl Deref for CachedState<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        self.state
    }
}
