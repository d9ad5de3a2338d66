//! Shows the plan of an operation, and asks on a terminal before a destructive one.
//!
//! The plan comes from its own read-only RPC, so a dry run never sends the request that it plans.

use std::collections::BTreeSet;
use std::io::IsTerminal as _;

use blixard_model::{limits, untrusted};
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::api::{OperationPlan, PlanOperationRequest, PlanStep};
use blixard_sys::input;
use clap::Args;

use crate::client::Client;
use crate::error::CliError;
use crate::options::OutputFormat;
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

impl ConfirmOptions {
    /// Shows the plan of `operation`, and asks if necessary. `what` is the operation in words, such as "drain alpha".
    /// Returns the plan with which the command proceeds, or `None` after a dry run.
    ///
    /// # Errors
    /// The operation would be refused, or the user has declined.
    pub async fn confirm(
        self,
        client: &mut Client,
        what: &str,
        operation: Operation,
        output: OutputFormat,
    ) -> Result<Option<OperationPlan>, CliError> {
        self.confirm_all(client, what, &[operation], output).await
    }

    /// Like [`Self::confirm`], with one plan and one question for several operations.
    pub async fn confirm_all(
        self,
        client: &mut Client,
        what: &str,
        operations: &[Operation],
        output: OutputFormat,
    ) -> Result<Option<OperationPlan>, CliError> {
        let mut shown = fetch_all(client, operations).await?;
        if self.dry_run {
            write_err(&plan::text(what, &shown));
            return output.print_result(DRY_RUN, || plan::json(DRY_RUN, &shown)).map(|_| None);
        }
        loop {
            write_err(&plan::text(what, &shown));
            if self.yes || !shown.destructive || !std::io::stdin().is_terminal() {
                return Ok(Some(shown));
            }
            if !ask(what).await? {
                return Err(CliError::Declined { what: what.to_owned() });
            }
            // The prompt may have been open for a long time.
            let latest = fetch_all(client, operations).await?;
            if !adds_harm(&shown, &latest) {
                return Ok(Some(shown));
            }
            shown = latest;
            write_err("The cluster has changed, and so has the plan.\n");
        }
    }

    /// Like [`Self::confirm`], for a plan that the command then follows step by step. Returns false after a dry run.
    ///
    /// # Errors
    /// The user has declined.
    pub async fn confirm_plan(self, what: &str, shown: &OperationPlan, output: OutputFormat) -> Result<bool, CliError> {
        write_err(&plan::text(what, shown));
        if self.dry_run {
            return output.print_result(DRY_RUN, || plan::json(DRY_RUN, shown)).map(|_| false);
        }
        let is_confirmed = self.yes || !shown.destructive || !std::io::stdin().is_terminal() || ask(what).await?;
        if is_confirmed { Ok(true) } else { Err(CliError::Declined { what: what.to_owned() }) }
    }
}

/// Returns the plans of `operations` as one. Each is computed from the current state.
async fn fetch_all(client: &mut Client, operations: &[Operation]) -> Result<OperationPlan, CliError> {
    let mut all = OperationPlan::default();
    for operation in operations {
        let request = PlanOperationRequest { operation: Some(operation.clone()) };
        let plan = client.plan_operation(request).await.map_err(CliError::Rpc)?.into_inner();
        let OperationPlan { steps, notes, warnings, down_vms, destructive } = plan;
        all.steps.extend(steps);
        all.notes.extend(notes);
        all.warnings.extend(warnings);
        all.down_vms.extend(down_vms);
        all.destructive |= destructive;
    }
    Ok(all)
}

/// Returns whether `latest` has a warning, or leaves an instance stopped, that the user has not seen.
fn adds_harm(shown: &OperationPlan, latest: &OperationPlan) -> bool {
    fn harm(plan: &OperationPlan) -> BTreeSet<&String> {
        let stops = plan.steps.iter().filter(|step| [PlanStep::STOP, PlanStep::DOWN].contains(&step.action.as_str()));
        stops.map(|step| &step.instance).chain(&plan.warnings).collect()
    }
    !harm(latest).is_subset(&harm(shown))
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
