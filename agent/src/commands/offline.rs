//! Options and confirmation for the recovery commands, which run while the agent is stopped.

use std::fmt::Write as _;
use std::path::PathBuf;

use blixard_core::state::{Node, State};
use blixard_daemon::config::Config;
use blixard_model::limits;
use blixard_model::types::{ClusterId, NodeId};
use blixard_sys::input;
use clap::Args;

use crate::error::CliError;
use crate::options::OutputFormat;

/// Length of the abbreviated cluster id, as `status` shows it.
const SHORT_ID_LEN: usize = 8;

/// The arguments of commands that run while the agent is stopped.
#[derive(Args, Debug)]
pub struct OfflineArgs {
    /// Configuration file of this host
    #[arg(long, value_name = "FILE", default_value = "/etc/blixard/config.toml")]
    config: PathBuf,
    /// Cluster secret file; required if the configured file exists only while the agent is running
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    pub output: OutputFormat,
}

impl OfflineArgs {
    pub fn config(&self) -> Result<Config, CliError> {
        let mut config = Config::load(&self.config).map_err(CliError::Config)?;
        if let Some(file) = &self.secret_file {
            config.cluster.secret_file = Some(file.clone());
            config.cluster.next_secret_file = None;
        }
        Ok(config)
    }
}

/// Lists the hosts that will be marked absent, and the consequences. Returns an empty string if there are none.
pub fn absent_hosts_warning(state: &State, is_other: impl Fn(NodeId, &Node) -> bool) -> String {
    let mut others = state.nodes().iter().filter(|(id, member)| is_other(**id, member)).peekable();
    if others.peek().is_none() {
        return String::new();
    }
    let mut text = "\nThese hosts will be refused, because their workloads are unknown:\n".to_owned();
    for (_, member) in others {
        let _ = writeln!(text, "  {} at {}", member.name, member.address);
    }
    text += "No VM or task will start until each of these hosts has rejoined or is removed as dead:\n  \
             blixard cluster rejoin            on that host; manual VMs still assigned to it keep running\n  \
             blixard node remove HOST --dead   on this host, once nothing is running on that host\n\
             Do not simply start a host that is off: it may run its VMs a second time. Boot it with the kernel\n\
             parameter systemd.mask=blixard.service, run `blixard cluster rejoin` there, and reboot it.\n";
    text
}

/// The options that replace the prompt for the cluster id.
#[derive(Args, Debug)]
pub struct Confirmation {
    /// Cluster ID, as shown by `blixard status`; skips the confirmation prompt
    #[arg(long, value_name = "CLUSTER")]
    confirm: Option<String>,
    /// Skip the confirmation prompt without naming the cluster
    #[arg(long, short)]
    yes: bool,
}

/// Requires the cluster id or `--yes`. A wrong id is refused even with `--yes`.
pub fn confirm(cluster: ClusterId, options: &Confirmation, output: OutputFormat) -> Result<(), CliError> {
    let given = options.confirm.as_deref();
    if options.yes && given.is_none() {
        return Ok(());
    }
    let short = short_id(cluster);
    let mut named = given.unwrap_or_default().to_owned();
    if given.is_none() {
        output.print_progress(&format!("\nType the cluster ID ({short}) to continue: "))?;
        named = input::read_line(std::io::stdin().lock(), limits::ANSWER).map_err(CliError::Confirm)?;
    }
    if named.trim().len() >= SHORT_ID_LEN && cluster.to_string().starts_with(named.trim()) {
        return Ok(());
    }
    Err(CliError::NotConfirmed { cluster: short })
}

pub fn short_id(cluster: ClusterId) -> String {
    cluster.to_string().chars().take(SHORT_ID_LEN).collect()
}
