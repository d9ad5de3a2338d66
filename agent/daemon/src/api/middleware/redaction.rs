//! Removes the names of other VMs from what a limited user reads about their own.
//!
//! Some reasons are stored as text, or come from hosts. So names are replaced in the finished text, as whole words.

use blixard_core::state::{Event, EventKind, InstanceEvent, State, StopReason};
use blixard_model::types::{InstanceId, VmName};
use blixard_proto::api as proto;

use super::scope::VmScope;

const PLACEHOLDER: &str = "another VM";
/// Replaces a next step that concerns another VM, which the user could not take.
const HINT: &str = "contact an admin";

pub(crate) struct Redaction<'a> {
    pub scope: &'a VmScope,
    pub state: &'a State,
}

impl Redaction<'_> {
    /// Returns whether `word` is an instance of another VM, or another VM that the rules of the user's VMs name. No
    /// other VM appears without its replica number, so a VM called `host` does not garble every sentence.
    fn is_hidden(&self, word: &str) -> bool {
        let Self { scope, state } = self;
        let is_instance = word.parse().is_ok_and(|id: InstanceId| state.instances().contains_key(&id));
        let is_in_rules =
            word.parse().is_ok_and(|vm: VmName| state.rules_naming(&vm).any(|(own, _)| scope.has_vm(own.as_str())));
        (is_instance || is_in_rules)
            && !scope.has_vm(word)
            && !scope.has_instance(word)
            && !word.parse().is_ok_and(|host| state.node_named(&host).is_some())
    }

    pub fn text(&self, text: &str) -> String {
        if !self.scope.is_limited() {
            return text.to_owned();
        }
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_');
        let pieces = text.split_inclusive(is_separator).flat_map(|piece| {
            let word = piece.trim_end_matches(is_separator);
            [if self.is_hidden(word) { PLACEHOLDER } else { word }, &piece[word.len()..]]
        });
        pieces.collect()
    }

    fn texts<'a>(&self, texts: impl IntoIterator<Item = &'a mut String>) {
        for text in texts {
            *text = self.text(text);
        }
    }

    fn hint(&self, hint: &mut String) {
        if self.text(hint) != *hint {
            HINT.clone_into(hint);
        }
    }

    fn instance(&self, instance: &mut proto::Instance) {
        self.texts([&mut instance.reason]);
        self.texts(instance.last_migration.as_mut().map(|last| &mut last.error));
    }

    pub fn status(&self, status: &mut proto::StatusReply) {
        for instance in &mut status.instances {
            self.instance(instance);
        }
        self.texts(status.rollouts.iter_mut().flat_map(|rollout| [&mut rollout.reason, &mut rollout.waiting_for]));
        status.problems.clear();
        for mut problem in std::mem::take(&mut status.problem_details) {
            self.texts([&mut problem.message]);
            self.hint(&mut problem.hint);
            status.add_problems([problem]);
        }
    }

    pub fn explanations(&self, all: &mut [proto::Explained]) {
        for explained in all {
            let proto::Explained {
                instance,
                verdicts,
                failover,
                move_targets,
                migration,
                rules,
                ineligible,
                floating,
                rehearsal,
                exposures,
                readiness,
                releases: _,
                restore_points: _,
            } = explained;
            if let Some(instance) = instance {
                self.instance(instance);
            }
            self.texts([failover, migration, rules, rehearsal, readiness].into_iter().chain(floating).chain(exposures));
            self.texts(verdicts.iter_mut().chain(move_targets).map(|verdict| &mut verdict.obstacle));
            for host in ineligible {
                self.texts([&mut host.reason]);
                self.hint(&mut host.remedy);
            }
        }
    }

    pub fn plan(&self, plan: &mut proto::OperationPlan) {
        self.texts(plan.steps.iter_mut().map(|step| &mut step.why).chain(&mut plan.notes).chain(&mut plan.warnings));
    }

    pub fn reason_of(&self, event: &Event) -> String {
        match &event.what {
            // The other VM may no longer exist.
            EventKind::Instance { what: InstanceEvent::Stopping(StopReason::Preempted(by)), .. }
                if !self.scope.has_vm(by.vm.as_str()) =>
            {
                event.reason().replace(&by.to_string(), PLACEHOLDER)
            }
            // It quotes a user's input, so a replacement would confirm a guessed name.
            EventKind::Audit(_) => event.reason(),
            _ => self.text(&event.reason()),
        }
    }
}
