//! `blixard rebalance`.

use std::process::ExitCode;

use blixard_model::limits;
use blixard_proto::api as proto;
use clap::Args;

use super::top;
use super::vm::move_instance::{begin_move, move_and_wait, prefetch_runner};
use crate::client::connect;
use crate::client::lookup::only_instance;
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{WaitByDefault, WriteOptions};

const WHAT: &str = "rebalance the cluster";

#[derive(Args, Debug)]
#[command(mut_arg("no_wait", |flag| flag.help("Return once the last move has started")))]
pub struct RebalanceArgs {
    /// Maximum number of moves
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    max_moves: u32,
    /// Do not measure the CPU usage of the VMs, which takes two seconds
    #[arg(long)]
    reserved_only: bool,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn rebalance(args: &RebalanceArgs) -> CliResult {
    let RebalanceArgs { max_moves, reserved_only, wait, confirm, options } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;

    let usage = if *reserved_only { Vec::new() } else { top::cpu_millis(&mut client).await? };
    let request = proto::PlanRebalanceRequest {
        max_moves: *max_moves,
        cpu_millis: usage.into_iter().take(limits::REPORTED.max).collect(),
    };
    let reply = client.plan_rebalance(request).await.map_err(CliError::Rpc)?;
    let moves = reply.into_inner().moves;
    if !confirm.confirm_plan(WHAT, &plan(&moves), options.output).await? {
        return Ok(ExitCode::SUCCESS);
    }

    let mut completed = 0;
    let count = moves.len();
    for (number, proto::ProposedMove { instance, from, to, live, .. }) in (1..).zip(moves) {
        let found = only_instance(&mut client, &instance).await?;
        let has_left = format!("{instance} has left {from} meanwhile, and stays where it is\n");
        if found.node != from {
            options.output.print_progress(&has_left)?;
            continue;
        }

        // The user has not agreed to restart a guest that the plan migrates, so the move must not fall back to that.
        let live = if live { proto::Live::Always } else { proto::Live::Never }.into();
        let request = proto::MoveRequest { instance, to, live, is_rebalancing: true, ..<_>::default() };
        prefetch_runner(&mut client, &found, &request.to).await?;

        // A move may need the capacity that the previous one frees, so --no-wait applies only to the last.
        if number == count && !wait.waits() {
            return begin_move(client, &request, options).await;
        }
        match move_and_wait(client.clone(), request, options).await {
            Ok(_) => completed += 1,
            // Another move of this instance was faster, so it is skipped.
            Err(error) if matches!(error.refusal_code(), Some("move-not-placed" | "move-to-same-node")) => {
                options.output.print_progress(&has_left)?;
            }
            Err(error) => return Err(error),
        }
    }

    options.output.print_message(&format!("moved {}", blixard_sys::amounts::count(completed, "instance")))
}

fn plan(moves: &[proto::ProposedMove]) -> proto::OperationPlan {
    let step = |proto::ProposedMove { instance, from, to, live, why }: &proto::ProposedMove| proto::PlanStep {
        instance: instance.clone(),
        action: "move".to_owned(),
        host: from.clone(),
        why: format!("{} {to}, which {why}", if *live { "migrates live to" } else { "restarts on" }),
    };
    let destructive = moves.iter().any(|proposed| !proposed.live);
    proto::OperationPlan { steps: moves.iter().map(step).collect(), destructive, ..<_>::default() }
}
