//! The drain of this host before its system goes down, so that its VMs run elsewhere meanwhile.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use blixard_core::types::NodeName;
use blixard_daemon::agent::boot;
use blixard_daemon::config::Config;
use blixard_host::run_dir;
use blixard_proto::api as proto;
use clap::Args;

use crate::client::connect;
use crate::client::wait::{Left, watch};
use crate::commands::node::empty_until_boot;
use crate::error::{AskError, Asked};
use crate::options::Answer;
use crate::output::stdout::print;
use crate::values::duration;

/// The time within which a server that goes down isn't heard any more.
const GONE_BY: Duration = Duration::from_secs(10);
/// How long whoever was asked has time to be replaced.
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
pub struct GoingDownArgs {
    /// Configuration of this host
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Wait this long at most
    #[arg(long, value_name = "TIME", value_parser = duration)]
    timeout: Duration,
}

/// Empties this host if its system goes down, and only then: whoever merely stops the unit wants nothing moved.
///
/// It gives up when there is no quorum to move anything: what is left then is stopped with the host.
pub async fn ask(args: &GoingDownArgs) -> Asked {
    if !is_system_stopping()? {
        return print("this host isn't going down: what it runs runs on\n");
    }
    let begun = Instant::now();
    let config = Config::load(&args.config).map_err(AskError::Config)?;
    let socket = config.node.run_dir.join("api.sock");
    let emptied = async {
        loop {
            // The wait breaks off if the server that was asked goes down, too, or loses its quorum: another one may have it.
            match empty_until_boot(config.name(), &socket).await? {
                Ok(code) => return Ok(code),
                Err(error) => eprintln!("{}", blixard_sys::error_chain(&error)),
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    let too_long = |_| AskError::NotDrained { name: config.name().to_string(), seconds: args.timeout.as_secs() };
    let emptied = tokio::time::timeout(args.timeout, emptied).await.map_err(too_long);
    if keeps_run_directory() {
        // To the cluster the next start is a boot all the same: it opens the host again, and nobody has switched to the
        // manifest that the host carries then.
        for file in [config.last_offer(), boot::file(&config.node.run_dir)] {
            if let Err(error) = run_dir::remove(&file) {
                eprintln!("{}", blixard_sys::error_chain(&error));
            }
        }
    }
    let left = args.timeout.saturating_sub(begun.elapsed());
    if is_rebooting() && tokio::time::timeout(left, await_turn(config.name(), &socket)).await.is_err() {
        eprintln!("this host reboots though other servers are away: the time to wait for them is over");
    }
    emptied?
}

/// Waits while so many servers are on their way through a reboot that the cluster would lose its quorum with this one.
async fn await_turn(name: &NodeName, socket: &Path) {
    let left = |by_id| {
        move |status: &proto::StatusReply| ahead(name.as_str(), by_id, status).map_or(Left::Nothing, Left::Still)
    };
    // Without an answer there is nobody to wait for.
    let Ok(client) = connect(socket).await else { return };
    let done = |_: &proto::StatusReply| format!("{name} may go down");
    // Another one that wants to may be on its way already. Who is there after this time waits, too.
    if tokio::time::timeout(GONE_BY, watch(left(false), client.clone(), socket, Answer::TEXT, done)).await.is_err() {
        let _ = watch(left(true), client, socket, Answer::TEXT, done).await;
    }
}

/// The servers for which this one waits before it goes down, if it has to: those that are away, and those that want to go
/// down. `by_id`, only those of the latter with a lower id go first.
fn ahead(name: &str, by_id: bool, status: &proto::StatusReply) -> Option<String> {
    let is_server = |node: &&proto::Node| matches!(&*node.role, "leader" | "follower");
    let servers: Vec<_> = status.nodes.iter().filter(is_server).collect();
    let own = servers.iter().find(|node| node.name == name)?;
    let goes_first = |node: &&&proto::Node| {
        let is_other = node.id != own.id;
        is_other && (!node.alive || (node.availability == "rebooting" && !(by_id && node.id > own.id)))
    };
    let first: Vec<_> = servers.iter().filter(goes_first).map(|node| &*node.name).collect();
    let may_be_away = servers.len().saturating_sub(1) / 2;
    let has_turn = may_be_away == 0 || first.len() < may_be_away;
    (!has_turn).then(|| format!("{name} waits until {} is back, or the cluster would stop", first.join(" or ")))
}

/// Whether the system comes up again. Nobody waits for hosts that are switched off.
fn is_rebooting() -> bool {
    let reboots = ["reboot.target", "kexec.target", "soft-reboot.target"];
    systemctl(&["list-jobs", "--no-legend"]).is_ok_and(|jobs| reboots.iter().any(|target| jobs.contains(target)))
}

/// Whether systemd is on its way down, or into a reboot.
fn is_system_stopping() -> Result<bool, AskError> {
    // Its exit status is 0 where it is running, and nothing else.
    Ok(systemctl(&["is-system-running"])? == "stopping")
}

/// Whether the system comes up again with the same kernel and the same `/run`, as after `systemctl soft-reboot`.
fn keeps_run_directory() -> bool {
    systemctl(&["list-jobs", "--no-legend", "soft-reboot.target"]).is_ok_and(|jobs| jobs.contains("soft-reboot.target"))
}

fn systemctl(args: &[&str]) -> Result<String, AskError> {
    let asked = Command::new("systemctl").args(args).output().map_err(AskError::Systemctl)?;
    Ok(String::from_utf8_lossy(&asked.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The servers that each one waits for, where every letter is a server: up, rebooting, or silent.
    fn ahead_of(servers: &str, by_id: bool) -> Vec<Option<String>> {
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
        let waits = nodes.iter().map(|node| ahead(&node.name, by_id, &status));
        waits.map(|why| Some(why?.split(' ').nth(3).unwrap().to_owned())).collect()
    }

    #[test]
    fn servers_that_are_told_to_reboot_at_once_go_one_after_the_other() {
        let of = |names: [&str; 3]| names.map(|name| Some(name.to_owned()).filter(|name| !name.is_empty())).to_vec();
        assert_eq!(ahead_of("rrr", true), of(["", "node1", "node1"]));
        assert_eq!(ahead_of("srr", true), of(["", "node1", "node1"]));
        assert_eq!(ahead_of("urr", true), of(["", "", "node2"]));
        assert_eq!(ahead_of("rus", true)[0], Some("node3".to_owned()), "one is away already");
        assert_eq!(
            ahead_of("rru", false)[..2],
            [Some("node2".to_owned()), Some("node1".to_owned())],
            "it may be gone in a moment"
        );
        assert_eq!(ahead_of("rr", true), [None, None], "either one stops the cluster");
        assert_eq!(ahead_of("rrrrr", true)[..3], of(["", "", "node1"]), "five servers bear the loss of two");
    }
}
