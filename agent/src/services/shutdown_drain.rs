//! Drains this host before it shuts down, so that its VMs run elsewhere meanwhile.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use blixard_daemon::agent::boot;
use blixard_daemon::config::Config;
use blixard_host::run_dir;
use blixard_model::types::NodeName;
use blixard_proto::api as proto;
use blixard_proto::problem::ProblemCode;
use blixard_proto::state::Availability;
use blixard_sys::program::{self, Keep};
use clap::Args;
use tokio::time::Instant;

use super::shutdown_guests::shut_down_by;
use crate::client::wait::{WaitState, watch};
use crate::client::{Client, connect};
use crate::commands::node::drain_until_boot;
use crate::error::{CliError, CliResult};
use crate::options::OutputFormat;
use crate::output::stdout::print;
use crate::values::duration;

/// Time within which a server that is shutting down becomes unreachable.
const SHUTDOWN_DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a query of systemd, which is busy during a shutdown. Without its response, the host is not drained.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between drain attempts, which gives another server time to take over.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long after the deadline the guests are waited for. A shutdown request takes a moment to reach its guest.
const GUEST_GRACE_PERIOD: Duration = Duration::from_secs(10);

#[derive(Args, Debug)]
pub struct ShutdownDrainArgs {
    /// Configuration file of this host
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Maximum time to wait
    #[arg(long, value_name = "TIME", value_parser = duration)]
    timeout: Duration,
}

/// Drains this host, but only during a system shutdown: merely stopping the unit must not move VMs.
///
/// Gives up if there is no quorum. The guests that cannot be moved in time are shut down here.
pub async fn run(args: &ShutdownDrainArgs) -> CliResult {
    if !is_system_stopping().await? {
        return print("this host is not shutting down; its VMs keep running\n");
    }

    let deadline = Instant::now() + args.timeout;
    let config = Config::load(&args.config).map_err(CliError::Config)?;
    let run_dir = run_dir::RunDir::new(&config.node.run_dir);
    if run_dir.cluster_shutdown().exists() {
        return print("the whole cluster is shutting down, so no VM can move\n");
    }

    let socket = config.node.run_dir.join("api.sock");
    let drain = async |live| {
        loop {
            // The wait is interrupted if the queried server also shuts down or loses its quorum. Another may have one.
            match drain_until_boot(config.name(), &socket, live).await? {
                Ok(code) => return Ok(code),
                Err(error) => eprintln!("{}", blixard_sys::error_chain(&error)),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    // Migrations take turns, and may not converge. What they have not moved in half the time is restarted elsewhere.
    let drained = async {
        match tokio::time::timeout(args.timeout / 2, drain(proto::Live::Auto)).await {
            Ok(drained) => drained,
            Err(_) => drain(proto::Live::Never).await,
        }
    };
    let too_long = |_| CliError::NotDrained { name: config.name().to_string(), seconds: args.timeout.as_secs() };
    let mut drained = Box::pin(tokio::time::timeout_at(deadline, drained));
    let drained = tokio::select! {
        drained = &mut drained => drained,
        () = shut_down_by(&run_dir, deadline) => drained.await,
    };
    let drained = drained.map_err(too_long);

    // Nothing moves any more, and without a quorum the lease lasts only seconds. So no guest waits for its turn.
    let remaining = shut_down_by(&run_dir, Instant::now());
    if tokio::time::timeout_at(deadline + GUEST_GRACE_PERIOD, remaining).await.is_err() {
        eprintln!("timed out waiting for guests to shut down");
    }

    if keeps_run_directory().await {
        // Make the next start look like a boot to the cluster: the host is uncordoned, and its manifest does not count
        // as a new switch.
        for file in [config.last_offer(), boot::file(&config.node.run_dir)] {
            if let Err(error) = run_dir::remove(&file) {
                eprintln!("{}", blixard_sys::error_chain(&error));
            }
        }
    }

    if is_rebooting().await && tokio::time::timeout_at(deadline, await_turn(config.name(), &socket)).await.is_err() {
        eprintln!("timed out waiting for other servers to return; rebooting anyway");
    }
    drained?
}

/// Waits while so many other servers are rebooting that losing this one would cost the cluster its quorum.
async fn await_turn(name: &NodeName, socket: &Path) {
    let left = |by_id| {
        move |status: &proto::StatusReply| {
            blocking_servers(name.as_str(), by_id, status).map_or(WaitState::Done, WaitState::Pending)
        }
    };
    // Without an agent, there is nothing to wait for.
    let Ok(mut client) = connect(socket).await else { return };
    await_disks(name.as_str(), &mut client).await;

    let done = |_: &proto::StatusReply| format!("{name} can shut down");
    // Another rebooting server may already be shutting down. One that is still up after this time is also waiting.
    if tokio::time::timeout(
        SHUTDOWN_DETECTION_TIMEOUT,
        watch(left(false), client.clone(), socket, OutputFormat::TEXT, done),
    )
    .await
    .is_err()
    {
        let _ = watch(left(true), client, socket, OutputFormat::TEXT, done).await;
    }
}

/// Waits until enough other servers have written the entries of the drain.
///
/// A disk that began to hang while the cluster was idle is reported only seconds after these entries.
async fn await_disks(name: &str, client: &mut Client) {
    let mut drained_at = None;
    let mut is_announced = false;
    loop {
        let Ok(status) = client.status(proto::StatusRequest::default()).await.map(tonic::Response::into_inner) else {
            return;
        };
        let drained_at = *drained_at.get_or_insert(status.cluster.as_ref().map_or(0, |cluster| cluster.applied));
        let progress = match client.read_log_progress(proto::ReadLogProgressRequest {}).await {
            Ok(progress) => progress.into_inner(),
            // An election may be under way.
            Err(_) => proto::ReadLogProgressReply::default(),
        };

        let is_behind = |node: &proto::Node| progress.written.get(&node.id).is_none_or(|index| *index < drained_at);
        let Some(reason) = awaited_servers(name, &status, is_behind) else { return };
        if !std::mem::replace(&mut is_announced, true) {
            eprintln!("{reason}");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Describes the servers that this one must wait for, if any: those that are down, lagging or about to reboot. With `by_id`, a
/// server that is about to reboot goes first only if its id is lower.
fn blocking_servers(name: &str, by_id: bool, status: &proto::StatusReply) -> Option<String> {
    let own = status.nodes.iter().find(|node| node.name == name)?;
    let goes_first =
        |node: &proto::Node| node.availability() == Some(Availability::Rebooting) && !(by_id && node.id > own.id);
    awaited_servers(name, status, |node| !node.alive || node.out_of_sync || goes_first(node))
}

/// Describes the other voters for which `is_away`, if the quorum needs one of them in place of the voter `name`.
fn awaited_servers(name: &str, status: &proto::StatusReply, is_away: impl Fn(&proto::Node) -> bool) -> Option<String> {
    if status.problem_details.iter().any(|problem| problem.is(ProblemCode::QuorumLost)) {
        // There is no quorum to preserve.
        return None;
    }
    let servers: Vec<_> = status.nodes.iter().filter(|node| node.is_voter()).collect();
    let own = servers.iter().find(|node| node.name == name)?;
    let away: Vec<_> =
        servers.iter().filter(|node| node.id != own.id && is_away(node)).map(|node| &*node.name).collect();
    let may_be_away = servers.len().saturating_sub(1) / 2;
    let has_turn = may_be_away == 0 || away.len() < may_be_away;
    (!has_turn).then(|| format!("{name} is waiting for {} to return, to preserve quorum", away.join(" or ")))
}

/// Returns whether the system is rebooting. A host that powers off does not wait for its turn.
async fn is_rebooting() -> bool {
    let reboots = ["reboot.target", "kexec.target", "soft-reboot.target"];
    systemctl(&["list-jobs", "--no-legend"]).await.is_ok_and(|jobs| reboots.iter().any(|target| jobs.contains(target)))
}

/// Returns whether systemd is shutting down or rebooting.
async fn is_system_stopping() -> Result<bool, CliError> {
    // Ignore the exit status, which is 0 only in the state "running".
    Ok(systemctl(&["is-system-running"]).await? == "stopping")
}

/// Returns whether the system restarts with the same kernel and `/run`, as with `systemctl soft-reboot`.
async fn keeps_run_directory() -> bool {
    systemctl(&["list-jobs", "--no-legend", "soft-reboot.target"])
        .await
        .is_ok_and(|jobs| jobs.contains("soft-reboot.target"))
}

async fn systemctl(args: &[&str]) -> Result<String, CliError> {
    let mut command = Command::new("systemctl");
    command.args(args);
    let output = program::run(command, "", Keep::All, SYSTEMCTL_TIMEOUT).await.map_err(CliError::Systemctl)?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the server that each server waits for. Each letter is a server: `u` up, `r` rebooting, `s` unreachable.
    fn blockers_of(servers: &str, by_id: bool) -> Vec<Option<String>> {
        let node = |(id, state): (u64, char)| proto::Node {
            id,
            name: format!("node{id}"),
            role: "follower".to_owned(),
            alive: state != 's',
            availability: if state == 'r' { "rebooting" } else { "active" }.to_owned(),
            ..proto::Node::default()
        };
        let nodes: Vec<_> = (1..).zip(servers.chars()).map(node).collect();
        let status = proto::StatusReply { nodes: nodes.clone(), ..proto::StatusReply::default() };
        let waits = nodes.iter().map(|node| blocking_servers(&node.name, by_id, &status));
        waits.map(|why| Some(why?.split(' ').nth(4).unwrap().to_owned())).collect()
    }

    #[test]
    fn servers_that_reboot_simultaneously_take_turns() {
        let of = |names: [&str; 3]| names.map(|name| Some(name.to_owned()).filter(|name| !name.is_empty())).to_vec();
        assert_eq!(blockers_of("rrr", true), of(["", "node1", "node1"]));
        assert_eq!(blockers_of("srr", true), of(["", "node1", "node1"]));
        assert_eq!(blockers_of("urr", true), of(["", "", "node2"]));
        assert_eq!(blockers_of("rus", true)[0], Some("node3".to_owned()), "a server is already unavailable");
        assert_eq!(
            blockers_of("rru", false)[..2],
            [Some("node2".to_owned()), Some("node1".to_owned())],
            "the other server may shut down at any moment"
        );
        assert_eq!(blockers_of("rr", true), [None, None], "either one stops the cluster");
        assert_eq!(blockers_of("rrrrr", true)[..3], of(["", "", "node1"]), "five servers tolerate the loss of two");
    }
}
