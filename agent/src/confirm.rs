//! Shows the plan of an operation, and asks on a terminal before a destructive one.
//!
//! The plan comes from its own read-only RPC, so a dry run never sends the request that it plans.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;

use blixard_model::{limits, untrusted};
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::api::{AcceptedDowntime, OperationPlan, PlanOperationRequest, PlanStep};
use blixard_proto::compat::is_outdated_agent;
use blixard_sys::input;
use clap::Args;

use crate::client::Client;
use crate::error::CliError;
use crate::options::{LiveOptions, OutputFormat};
use crate::output::plan::{self, write_err};

const DRY_RUN: &str = "dry run: nothing was changed";

/// The options of a command that shows a plan.
#[derive(Args, Debug, Clone, Copy)]
pub struct ConfirmOptions {
    /// Do not ask for confirmation on a terminal
    #[arg(long, short)]
    pub yes: bool,
    /// Print the plan and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// The plan with which a command proceeds. `None` if the agent is too old to compute one.
pub struct Confirmed(Option<OperationPlan>);

impl Confirmed {
    pub fn accepted_downtime(&self) -> Option<AcceptedDowntime> {
        self.0.as_ref().map(OperationPlan::accepted_downtime)
    }

    /// Fails if the agent is so old that it would ignore a request to move volumes, or to migrate live.
    pub fn check_support(&self, with_volumes: bool, live: LiveOptions) -> Result<(), CliError> {
        match self.0 {
            None if with_volumes => Err(CliError::CannotCopy),
            None if live.insists() => Err(CliError::CannotMigrate),
            _ => Ok(()),
        }
    }

    /// Returns whether the plan leaves this instance down.
    pub fn leaves_down(&self, instance: &str) -> bool {
        let mut steps = self.0.iter().flat_map(|plan| &plan.steps);
        steps.any(|step| step.action == PlanStep::DOWN && step.instance == instance)
    }
}

impl ConfirmOptions {
    /// Shows the plan of `operation`, and asks if necessary. `what` is the operation in words, such as "drain alpha".
    /// Returns `None` after a dry run.
    ///
    /// # Errors
    /// The operation would be refused, or the user has declined.
    pub async fn confirm(
        self,
        client: &mut Client,
        what: &str,
        operation: Operation,
        output: OutputFormat,
    ) -> Result<Option<Confirmed>, CliError> {
        self.confirm_all(client, what, &[operation], output).await
    }

    /// Like [`Self::confirm`], with one plan and one question for several operations.
    pub async fn confirm_all(
        self,
        client: &mut Client,
        what: &str,
        operations: &[Operation],
        output: OutputFormat,
    ) -> Result<Option<Confirmed>, CliError> {
        let mut shown = fetch_all(client, operations).await?;
        if self.dry_run {
            let shown = shown.ok_or(CliError::NoPlan)?;
            write_err(&plan::text(what, Some(&shown)));
            return output.print_result(DRY_RUN, || plan::json(DRY_RUN, &shown)).map(|_| None);
        }
        loop {
            write_err(&plan::text(what, shown.as_ref()));
            let is_destructive = shown.as_ref().is_none_or(|plan| plan.destructive);
            if self.yes || !is_destructive || !std::io::stdin().is_terminal() {
                return Ok(Some(Confirmed(shown)));
            }
            if !ask(what).await? {
                return Err(CliError::Declined { what: what.to_owned() });
            }
            // The prompt may have been open for a long time.
            match fetch_all(client, operations).await? {
                Some(latest) if adds_harm(shown.as_ref(), &latest) => shown = Some(latest),
                _ => return Ok(Some(Confirmed(shown))),
            }
            write_err("The cluster has changed, and so has the plan.\n");
        }
    }

    /// Like [`Self::confirm`], for a plan that the command then follows step by step. Returns false after a dry run.
    ///
    /// # Errors
    /// The user has declined.
    pub async fn confirm_plan(self, what: &str, shown: &OperationPlan, output: OutputFormat) -> Result<bool, CliError> {
        write_err(&plan::text(what, Some(shown)));
        if self.dry_run {
            return output.print_result(DRY_RUN, || plan::json(DRY_RUN, shown)).map(|_| false);
        }
        let is_confirmed = self.yes || !shown.destructive || !std::io::stdin().is_terminal() || ask(what).await?;
        if is_confirmed { Ok(true) } else { Err(CliError::Declined { what: what.to_owned() }) }
    }
}

/// Returns the plans of `operations` as one. Each is computed from the current state.
async fn fetch_all(client: &mut Client, operations: &[Operation]) -> Result<Option<OperationPlan>, CliError> {
    let mut all = OperationPlan::default();
    for operation in operations {
        let Some(plan) = fetch(client, operation).await? else { return Ok(None) };
        let OperationPlan { steps, notes, warnings, down_vms, destructive } = plan;
        all.steps.extend(steps);
        all.notes.extend(notes);
        all.warnings.extend(warnings);
        all.down_vms.extend(down_vms);
        all.destructive |= destructive;
    }
    Ok(Some(all))
}

/// Returns the plan, or `None` if the agent is too old to compute it.
async fn fetch(client: &mut Client, operation: &Operation) -> Result<Option<OperationPlan>, CliError> {
    let request = PlanOperationRequest { operation: Some(operation.clone()) };
    match (client.plan_operation(request).await, operation) {
        (Ok(plan), _) => Ok(Some(plan.into_inner())),
        (Err(status), Operation::Apply(manifest)) if is_outdated_agent(&status) => {
            Ok(Some(client.plan(manifest.clone()).await.map_err(CliError::Rpc)?.into_inner().into()))
        }
        (Err(status), _) if is_outdated_agent(&status) => Ok(None),
        (Err(status), _) => Err(CliError::Rpc(status)),
    }
}

/// Returns whether `latest` has a warning, or leaves an instance stopped, that the user has not seen.
fn adds_harm(shown: Option<&OperationPlan>, latest: &OperationPlan) -> bool {
    fn harm(plan: &OperationPlan) -> BTreeSet<&String> {
        let stops = plan.steps.iter().filter(|step| [PlanStep::STOP, PlanStep::DOWN].contains(&step.action.as_str()));
        stops.map(|step| &step.instance).chain(&plan.warnings).collect()
    }
    !harm(latest).is_subset(&shown.map_or_default(harm))
}

/// Asks whether to proceed. Anything but a line with `y` or `yes` declines, including the end of input.
async fn ask(what: &str) -> Result<bool, CliError> {
    write_err(&format!("Proceed to {}? [y/N] ", untrusted::escape(what)));
    // The runtime must keep serving the connection to the agent.
    let answer = tokio::task::spawn_blocking(|| input::read_line(std::io::stdin().lock(), limits::ANSWER));
    let answer = answer.await.expect("reading a line does not panic").map_err(CliError::Confirm)?;
    if !answer.ends_with('\n') {
        write_err("\n");
        return Ok(false);
    }
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}
