//! Restarts the guests that fail their liveness checks, and reports each restart that is suppressed.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_host::health::{Suppressed, Verdicts};
use blixard_host::systemd::HostUnits;
use blixard_model::types::{ExitCause, Failover, InstanceId, NodeName, RestartPolicy};
use blixard_model::unit::{Observed, UnitPhase, VmUnit};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use tokio::sync::watch;

pub struct LivenessRestarts {
    host: NodeName,
    /// The VMs killed for failing their liveness checks, with the reason, until they run again.
    killed: BTreeMap<InstanceId, String>,
    problems: watch::Sender<Vec<Problem>>,
}

impl LivenessRestarts {
    pub fn new(host: NodeName) -> Self {
        Self { host, killed: BTreeMap::new(), problems: watch::Sender::default() }
    }

    /// Returns one problem for each suppressed restart.
    pub fn problems(&self) -> watch::Receiver<Vec<Problem>> {
        self.problems.subscribe()
    }

    /// Kills the dead VMs, and marks them in `observed`. Their units restart them.
    pub(super) fn enforce<U: HostUnits>(&mut self, verdicts: Verdicts, observed: &mut Observed, units: &Arc<U>) {
        self.killed.retain(|id, _| is_recovering(id, observed));

        for (id, why) in verdicts.dead {
            let Some(unit) = observed.vms.get(&id).and_then(|vm| vm.installed.clone()) else { continue };
            tracing::warn!(instance = %id, why, "restarting a VM that failed its liveness check");
            self.killed.insert(id, format!("the VM was restarted after a failed liveness check: {why}"));
            tokio::spawn(kill(Arc::clone(units), unit));
        }
        observed.killed.clone_from(&self.killed);

        self.report_suppressed(&verdicts.suppressed, observed);
    }

    /// Publishes one problem for each suppressed restart.
    fn report_suppressed(&self, suppressed: &BTreeMap<InstanceId, (Suppressed, String)>, observed: &Observed) {
        let mut problems = Vec::new();
        for (id, (why, error)) in suppressed {
            // A guest that is not ready yet is already reported as starting.
            let is_booting = observed.unready.get(id).is_some_and(|unready| !unready.was_ready);
            if *why == Suppressed::NeverPassed && is_booting {
                continue;
            }
            problems.push(problem(&self.host, id, *why, error));
        }

        if *self.problems.borrow() != problems {
            self.problems.send_replace(problems);
        }
    }
}

/// Returns whether an instance still has a unit, but is not yet running and ready.
fn is_recovering(id: &InstanceId, observed: &Observed) -> bool {
    let Some(vm) = observed.vms.get(id) else { return false };
    vm.phase != UnitPhase::Running || observed.unready.contains_key(id)
}

/// Kills a VM, so that its unit restarts it.
async fn kill<U: HostUnits>(units: Arc<U>, unit: VmUnit) {
    // An exit with a cause counts towards a crash loop, but it would end a VM that is restarted without one.
    let killed = if unit.failover == Failover::Automatic && unit.restart == RestartPolicy::Never {
        units.kill(&unit).await
    } else {
        units.kill_for(&unit, ExitCause::LivenessCheck).await
    };
    if let Err(error) = killed {
        tracing::error!(error = blixard_sys::error_chain(&error), "cannot restart a VM");
    }
}

fn problem(host: &NodeName, id: &InstanceId, why: Suppressed, error: &str) -> Problem {
    let restart = format!("if the guest hangs, run `blixard vm restart {id}`");
    let (cause, hint) = match why {
        Suppressed::NeverPassed => (
            "the check has not passed yet".to_owned(),
            format!("wait for the guest to boot, or correct its `live` check; {restart}"),
        ),
        Suppressed::NetworkFault => (
            format!("the other guests on {host} have failed their checks too, which suggests a network fault"),
            format!("check the bridge and the firewall of {host}; {restart}"),
        ),
        Suppressed::CannotCheck => {
            (format!("{host} cannot run the check"), format!("make `ssh` available to the agent on {host}; {restart}"))
        }
        Suppressed::Forbidden => {
            let message = format!("the liveness of {id} is not checked: {error}");
            return Problem::new(ProblemCode::LivenessSuppressed, Subject::Instance(&id.to_string()), message, restart);
        }
        Suppressed::KillFailed => (
            format!("{host} cannot kill the VM"),
            format!("see `journalctl --unit blixard.service` and `journalctl --dmesg` on {host}"),
        ),
    };
    let message = format!("{id} fails its liveness check, and its restart is suppressed because {cause}: {error}");
    Problem::new(ProblemCode::LivenessSuppressed, Subject::Instance(&id.to_string()), message, hint)
}
