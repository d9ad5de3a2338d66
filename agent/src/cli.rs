//! The top-level command line: argument parsing and dispatch.

use std::path::PathBuf;
use std::process::ExitCode;

use blixard_daemon::agent::{self, AgentOptions};
use blixard_model::types::Level;
use blixard_model::{limits, untrusted};
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::client::{self, follow, remote};
use crate::commands::{
    backup, check, cluster, console, cp, doctor, events, fit, logs, manifest, manual, node, notify, rebalance, rollout,
    ssh, status, task, token, top, user, vm, vnc, volume, web, what_if, whoami,
};
use crate::confirm::ConfirmOptions;
use crate::options::{OutputFormat, ReadOptions, WriteOptions};
use crate::output::error::ErrorReport;
use crate::output::format::{self, TextLayout};
use crate::output::stdout::print;
use crate::output::width;
use crate::services::{activation, fence, gate, relay, scheduled_task, shutdown_drain, volume_job};
use crate::{completion, error, help, suggest, trace};

/// Run the microVMs that a Nix flake declares on a cluster of NixOS hosts, with failover
///
/// Most commands connect to the agent on the local host, which requires root or membership in the group `blixard`. On
/// another machine, they connect as a cluster user to a host that the identity file lists, or to the one in --host.
///
/// The exit status is 0 on success, 1 if the command failed or `status` found a problem, and 2 if the agent is
/// unreachable or the command line is invalid.
#[derive(Parser, Debug)]
#[command(name = "blixard", version, max_term_width = 100)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    remote: remote::RemoteArgs,
    /// The command without its arguments, such as `blixard vm move`.
    #[arg(skip)]
    name: String,
    /// Whether the command was given `--json`, which also selects the format of errors.
    #[arg(skip)]
    json: bool,
    #[arg(skip)]
    layout: TextLayout,
}

/// Returns the whole command line, with the commands grouped in its help.
pub fn command() -> clap::Command {
    help::with_overview(format::with_output_option(Cli::command()))
}

impl Cli {
    /// Parses this process's arguments. Exits on a usage error or a request for help.
    pub fn read() -> Self {
        let matches = command().try_get_matches().unwrap_or_else(|error| exit_with_usage(error));
        let subcommands = std::iter::successors(Some(("blixard", &matches)), |(_, matches)| matches.subcommand());
        let json = subcommands.clone().any(|(_, matches)| matches!(matches.try_get_one("json"), Ok(Some(&true))));
        let layout = subcommands.clone().last().map_or_default(|(_, matches)| TextLayout::of(matches));
        let name = subcommands.map(|(subcommand, _)| subcommand).collect::<Vec<_>>().join(" ");
        Self { name, json, layout, ..Self::from_arg_matches(&matches).unwrap_or_else(|error| exit_with_usage(error)) }
    }
}

/// Prints a usage error, or the help or version that was requested, and exits.
fn exit_with_usage(mut error: clap::Error) -> ! {
    // Parsing has failed, so `--json` is found in the raw arguments.
    let json = format::requests_json(std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()));
    let arguments: Vec<_> = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    suggest::remove_destructive_option(&mut error);
    // clap would quote such an argument as it is.
    let is_unprintable = |word: &String| word.len() > limits::NAME.max || word.contains(untrusted::is_control);
    let report = if let Some((message, hint)) = suggest::unknown_command(&Cli::command(), &error, &arguments) {
        ErrorReport::usage(message, hint)
    } else if let Some(option) = help::misplaced_option(&error) {
        ErrorReport::usage(
            format!("{option} must come before the command"),
            format!("write blixard {option} … COMMAND"),
        )
    } else if (json || arguments.iter().any(is_unprintable)) && error.use_stderr() {
        ErrorReport::from(&error)
    } else {
        error.exit()
    };
    report.print(OutputFormat { json });
    std::process::exit(2)
}

/// In the order of `help::GROUPS`.
#[derive(Subcommand, Debug)]
enum Command {
    /// Show the status of the cluster, its hosts and VMs
    ///
    /// The exit status is 0 if the cluster is healthy, 1 if there is an error, and 2 if the agent is unreachable.
    /// Notices do not affect the exit status.
    #[command(after_long_help = "\
Examples:
  blixard status
  blixard status --watch
  blixard status --json | jq '.problems'")]
    Status {
        /// Print the status again whenever it changes
        #[arg(long)]
        watch: bool,
        #[command(flatten)]
        options: ReadOptions,
    },
    /// List VMs (same as `blixard vm ls`)
    #[command(
        visible_alias = "ls",
        after_long_help = "\
Examples:
  blixard list
  blixard ls --json"
    )]
    List {
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Explain a VM's placement, or why it is not running
    #[command(after_long_help = "\
Examples:
  blixard explain web
  blixard explain web-0")]
    Explain {
        /// Name of a VM or instance, such as web or web-0
        vm: String,
        #[command(flatten)]
        options: ReadOptions,
    },
    /// List the events of VMs and hosts
    ///
    /// Events are listed oldest first. The cluster retains the latest 10,000.
    #[command(after_long_help = "\
Examples:
  blixard events --follow
  blixard events --vm web
  blixard events --node alpha --json")]
    Events(events::EventsArgs),
    /// Show the console logs of a VM on any host
    ///
    /// Lines from all hosts are merged in time order, including systemd's messages about the units. Hosts whose logs
    /// are unavailable are reported on standard error.
    #[command(after_long_help = "\
Examples:
  blixard logs web
  blixard logs web-0 --follow
  blixard logs web --since 10m")]
    Logs(logs::LogsArgs),
    /// Attach to the serial console of a VM on any host
    ///
    /// All input is sent to the guest. Press Ctrl-] to detach. Several users can attach at the same time. The console
    /// reconnects when the VM restarts, even on another host.
    #[command(after_long_help = "\
Examples:
  blixard console web-0")]
    Console(console::ConsoleArgs),
    /// Serve a VM's graphical console on a socket for VNC viewers
    ///
    /// Only a VM that is declared with `image` has a display. Only you can connect to the socket, and each connection
    /// goes to the host that has the VM at that time. The command prints the socket's path, and runs until you press
    /// Ctrl-C. The web UI has the same console.
    #[command(after_long_help = "\
Examples:
  blixard vnc legacy --listen legacy.sock    # then run: vncviewer ./legacy.sock")]
    Vnc(vnc::VncArgs),
    /// Log in to a VM or run a command in it over SSH
    ///
    /// A guest that imports Blixard's guest module accepts root logins with a key that its host generates, which
    /// requires the admin role. Other logins require an SSH server that accepts your credentials. The connection is
    /// tunnelled through the cluster to the VM's host, so this host needs no route to the guest.
    #[command(after_long_help = "\
Examples:
  blixard ssh web-0
  blixard ssh admin@web-0 systemctl --failed
  blixard exec web-0 -- uptime")]
    #[command(visible_alias = "exec")]
    Ssh(ssh::SshArgs),
    /// Copy files to or from a VM
    ///
    /// The command uses the login and tunnel of `blixard ssh`, and requires the same role. One of the two paths is in a
    /// VM, or both if the source is a backup or snapshot. A relative path in a VM starts in the user's home directory, and wildcards in a source path
    /// there are expanded. Put `--` before a path that starts with a dash. The guest's SSH server must offer SFTP,
    /// which is the default on NixOS.
    #[command(after_long_help = "\
Examples:
  blixard cp web-0:/etc/os-release .
  blixard cp -r ./site web-0:/var/www
  blixard cp --backup web-0:/var/www/index.html .    # boots the latest backup as a test copy
  blixard cp --snapshot --at 13:00 -r web-0:/var/www web-0:/var")]
    Cp(cp::CpArgs),
    /// Show CPU, memory, disk and network usage
    ///
    /// READ, WRITE and IOPS are averages over 10 seconds, and `-` if the host has no such reading.
    #[command(after_long_help = "\
Examples:
  blixard top
  blixard top --sort disk
  blixard top --json")]
    Top(top::TopArgs),
    /// Serve the web UI locally and print a login link
    ///
    /// The link is valid once and points to a port on the loopback interface. The web UI has your permissions and is
    /// available until the command exits.
    #[command(after_long_help = "\
Examples:
  blixard web
  ssh -t -L 7423:127.0.0.1:7423 root@alpha blixard web    # from your workstation")]
    Web(web::WebArgs),
    /// Diagnose problems on all hosts and suggest fixes
    ///
    /// Checks clocks, watchdogs, KVM, bridges, MTUs, firewalls, disks, backup targets, ports, relays, certificates,
    /// versions, leases, and orphaned units and volumes. The exit status is 1 if there is a fault. Warnings do not
    /// affect the exit status.
    #[command(after_long_help = "\
Examples:
  blixard doctor
  blixard doctor alpha    # include the checks that passed")]
    Doctor(doctor::DoctorArgs),
    /// Predict the effect of losing, draining or adding a host
    ///
    /// The scheduler runs on a copy of the cluster's state, so nothing is changed. The exit status is 1 if a VM would
    /// stay down or the quorum would be lost.
    #[command(subcommand)]
    WhatIf(what_if::WhatIfCommand),
    /// List, create, start, stop, restart, update, move or remove VMs
    #[command(subcommand)]
    Vm(vm::VmCommand),
    /// Back up, restore, snapshot or import VM volumes
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Run, list, show or cancel tasks (one-off commands on a host)
    #[command(subcommand)]
    Task(task::TaskCommand),
    /// Preview the changes that applying a manifest would make
    ///
    /// With --rehearse, the exit status is 4 if a VM has failed its rehearsal, and otherwise 3 if one was not rehearsed.
    #[command(after_long_help = "\
Examples:
  blixard plan manifest.json
  blixard plan --rehearse manifest.json")]
    Plan(manifest::PlanArgs),
    /// Apply a manifest to the cluster
    ///
    /// The manifest replaces the current one at once, and VMs that only the current one declares are removed. The
    /// command prints its plan and what it changed to standard error. On a terminal, it asks before it removes a VM or
    /// a replica, or leaves a running one down. `nixos-rebuild switch` applies a host's manifest without asking, unless
    /// that manifest stays pending.
    #[command(after_long_help = "\
Examples:
  blixard plan manifest.json    # preview the changes
  blixard apply manifest.json")]
    Apply {
        /// Manifest file in JSON, as generated by the NixOS module
        file: PathBuf,
        /// Revision to record for the VMs that change, such as a commit id; append -dirty for uncommitted changes
        #[arg(long, value_name = "REVISION")]
        revision: Option<String>,
        #[command(flatten)]
        confirm: ConfirmOptions,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// List, accept or roll back manifests
    #[command(subcommand)]
    Manifest(manifest::ManifestCommand),
    /// List, show, cordon, drain, reboot, remove or replace hosts
    ///
    /// A node is a host that is a member of the cluster.
    #[command(subcommand, visible_alias = "host")]
    Node(node::NodeCommand),
    /// Move a few VMs to restore spread and balance
    ///
    /// Guests migrate live where they can, one after another. On a terminal, the command asks before it restarts one.
    #[command(after_long_help = "\
Examples:
  blixard rebalance --dry-run
  blixard rebalance --max-moves 10")]
    Rebalance(rebalance::RebalanceArgs),
    /// Start or cancel a rolling reboot of hosts
    #[command(subcommand)]
    Rollout(rollout::RolloutCommand),
    /// Create, list or revoke join tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Add, list or remove users of the web UI and remote API
    #[command(subcommand)]
    User(user::UserCommand),
    /// Show your user name, role and VM limit
    #[command(after_long_help = "\
Examples:
  blixard whoami")]
    Whoami {
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Test the notification targets
    #[command(subcommand)]
    Notify(notify::NotifyCommand),
    /// Back up or recover the cluster, change leader, rotate secrets
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Back up the cluster state to a file (same as `blixard cluster backup`)
    #[command(after_long_help = "\
Examples:
  blixard backup /var/backup/blixard-$(date +%F)")]
    Backup(backup::BackupArgs),
    /// Restore a cluster from a backup (same as `blixard cluster restore`)
    #[command(after_long_help = "\
Examples:
  systemctl stop blixard
  blixard restore /var/backup/blixard-2026-12-01 --secret-file /var/lib/secrets/blixard")]
    Restore(backup::RestoreArgs),
    /// Validate a configuration file
    #[command(after_long_help = "\
Examples:
  blixard check-config /etc/blixard/config.toml")]
    CheckConfig {
        /// Configuration file in TOML, such as /etc/blixard/config.toml
        file: PathBuf,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Validate a manifest file
    #[command(after_long_help = "\
Examples:
  blixard check-manifest result/etc/blixard/manifest.json")]
    CheckManifest {
        /// Manifest file in JSON, as generated by the NixOS module
        file: PathBuf,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Validate a disk image
    ///
    /// The image is unpacked in the directory for temporary files, as it would be at a VM's first start. This requires
    /// qemu-img, and the program that has compressed the image. The NixOS module runs this command for each image.
    #[command(after_long_help = "\
Examples:
  blixard check-image debian-13-generic-amd64.qcow2 --size 10G")]
    CheckImage(check::CheckImageArgs),
    /// Check that a manifest's VMs survive the loss of any host
    ///
    /// The scheduler places the VMs on the described hosts. The check fails if a VM or its standby would find no host.
    /// A loss of quorum and VMs with manual failover are only reported. `lib.mkFitCheck` runs this command.
    #[command(after_long_help = "\
Examples:
  blixard check-fit manifest.json hosts.json")]
    CheckFit {
        /// Manifest file in JSON, as generated by the NixOS module
        file: PathBuf,
        /// Hosts file in JSON, as described in docs/reference/formats.md
        hosts: PathBuf,
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Run this host's agent (used by blixard.service)
    ///
    /// The exit status is 0 after a requested shutdown, 74 if the disk is full or has failed, and 1 otherwise.
    #[command(after_long_help = "\
Examples:
  blixard agent --config /etc/blixard/config.toml")]
    Agent {
        /// Configuration file of this host
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Show the version and feature level of this program
    #[command(after_long_help = "\
Examples:
  blixard version")]
    Version {
        #[command(flatten)]
        output: OutputFormat,
    },
    /// Print the names that complete a command line (internal, used by shell completion)
    #[command(hide = true)]
    CompleteNames {
        /// Words after `blixard`, up to and including the word to complete
        #[arg(last = true)]
        words: Vec<String>,
    },
    /// Start and stop VMs and tasks (internal, used by their units)
    #[command(hide = true)]
    Gate(gate::GateArgs),
    /// Run or stop this host's fence (internal, used by blixard-fence.service)
    #[command(hide = true, subcommand)]
    Fence(fence::FenceCommand),
    /// Run this host's volume relay (internal, used by blixard-relay.service)
    #[command(hide = true)]
    Relay {
        /// Configuration file of this host
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Connect standard input and output to a guest's port (internal, used by ssh)
    #[command(hide = true)]
    Way(ssh::ProxyArgs),
    /// Submit a scheduled task if it is due (internal, used by its timer)
    #[command(hide = true)]
    Due(scheduled_task::ScheduledTaskArgs),
    /// Drain this host if it is shutting down (internal, used by blixard-drain.service)
    #[command(hide = true)]
    GoingDown(shutdown_drain::ShutdownDrainArgs),
    /// Run a backup, restore or snapshot (internal, used by the units of volume jobs)
    #[command(hide = true)]
    VolumeJob(volume_job::VolumeJobArgs),
    /// Warn if a switch will not apply its manifest (internal, used by NixOS activation)
    #[command(hide = true)]
    Switching(activation::ActivationArgs),
    /// Generate the man pages and shell completions (internal, used for packaging)
    #[command(hide = true)]
    Manual {
        /// Output directory
        directory: PathBuf,
    },
}

impl Command {
    /// Returns whether the command is run by a unit of this host.
    fn is_service(&self) -> bool {
        matches!(self, Self::Due(_) | Self::GoingDown(_) | Self::VolumeJob(_))
    }

    /// Returns whether the command changes local files or units, and so cannot be used with `--host`.
    fn is_local_only(&self) -> bool {
        use crate::commands::cluster::ClusterCommand::{Recover, Rejoin, Restore};
        match self {
            Self::Volume(command) => command.is_local_only(),
            _ => matches!(
                self,
                Self::Restore(_)
                    | Self::Vm(vm::VmCommand::Adopt(_))
                    | Self::Cluster(Recover(_) | Rejoin(_) | Restore(_))
            ),
        }
    }
}

/// Runs a command. Each command's help describes its exit status.
pub fn run(cli: Cli) -> ExitCode {
    let remote = select_remote(cli.remote, &cli.command);
    width::install(cli.layout);

    let finish = |result| finish(result, OutputFormat { json: cli.json });
    match cli.command {
        subcommand if remote.is_some() && subcommand.is_local_only() => finish(Err(error::CliError::LocalOnly)),
        Command::Agent { config } => agent::run(&config, AgentOptions::for_this_machine(), agent::systemd),
        Command::Gate(args) => gate::run(&args),
        Command::Fence(subcommand) => finish(fence::run(&subcommand)),
        Command::Relay { config } => finish(relay::run(&config)),
        Command::CheckConfig { file, output } => finish(check::check_config(&file, output)),
        Command::CheckManifest { file, output } => finish(check::check_manifest(&file, output)),
        Command::CheckImage(args) => finish(check::check_image(&args)),
        Command::CheckFit { file, hosts, output } => finish(fit::check_fit(&file, &hosts, output)),
        Command::Version { output } => {
            let version = env!("CARGO_PKG_VERSION");
            let level = Level::NEWEST.0;
            let text = format!("blixard {version}\nfeature level {level}");
            finish(output.print_result(&text, || serde_json::json!({ "version": version, "featureLevel": level })))
        }
        Command::CompleteNames { words } => finish(print(&completion::names(&command(), &words))),
        Command::Manual { directory } => finish(manual::write(&directory, &command())),
        subcommand => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.expect("a single-threaded runtime can always be built");
            finish(runtime.block_on(trace::run(&cli.name, async |trace| {
                client::GlobalOptions { remote, trace }.install();
                dispatch(subcommand, cli.layout).await
            })))
        }
    }
}

/// Returns the remote host to which `command` connects, or `None` for the local agent.
fn select_remote(args: remote::RemoteArgs, command: &Command) -> Option<remote::Remote> {
    let remote = args.remote()?;

    // The activation script may have inherited BLIXARD_HOST from the user, but its warning is about this host.
    if matches!(command, Command::Switching(_)) {
        return None;
    }

    let needs_this_host = command.is_local_only() || command.is_service();
    if needs_this_host && !remote.is_explicit() {
        return None;
    }
    Some(remote)
}

async fn dispatch(subcommand: Command, layout: TextLayout) -> Result<ExitCode, error::CliError> {
    match subcommand {
        Command::Status { watch, options } => status::status(&options, watch, layout).await,
        Command::Backup(args) => backup::backup(&args).await,
        Command::Restore(args) => backup::restore(&args).await,
        Command::Node(subcommand) => node::run(subcommand).await,
        Command::GoingDown(args) => shutdown_drain::run(&args).await,
        Command::Switching(args) => activation::run(&args).await,
        Command::Token(subcommand) => token::run(subcommand).await,
        Command::Cluster(subcommand) => cluster::run(&subcommand).await,
        Command::Vm(subcommand) => vm::run(subcommand).await,
        Command::List { options } => vm::run(vm::VmCommand::Ls { options }).await,
        Command::Volume(subcommand) => volume::run(subcommand).await,
        Command::Apply { file, revision, confirm, options } => {
            manifest::apply(&options, confirm, &file, revision).await
        }
        Command::Plan(args) => manifest::plan(&args).await,
        Command::Explain { vm, options } => status::explain(&options, &vm).await,
        Command::Events(args) => follow::run_until_stdout_closed(events::events(&args)).await,
        Command::Logs(args) => follow::run_until_stdout_closed(logs::logs(&args)).await,
        Command::Console(args) => follow::run_until_stdout_closed(console::console(&args)).await,
        Command::Vnc(args) => vnc::vnc(&args).await,
        Command::Ssh(args) => ssh::ssh(&args).await,
        Command::Cp(args) => cp::cp(&args).await,
        Command::Way(args) => follow::run_until_stdout_closed(ssh::proxy(&args)).await,
        Command::Top(args) => follow::run_until_stdout_closed(top::top(&args)).await,
        Command::WhatIf(subcommand) => what_if::run(subcommand).await,
        Command::Rebalance(args) => rebalance::rebalance(&args).await,
        Command::Web(args) => web::web(&args).await,
        Command::Doctor(args) => doctor::doctor(&args).await,
        Command::User(subcommand) => user::run(subcommand).await,
        Command::Whoami { options } => whoami::whoami(&options).await,
        Command::Notify(subcommand) => notify::run(subcommand).await,
        Command::Manifest(subcommand) => manifest::run(subcommand).await,
        Command::Task(subcommand) => task::run(subcommand).await,
        Command::VolumeJob(args) => volume_job::run(args).await,
        Command::Due(args) => scheduled_task::submit(&args).await,
        Command::Rollout(subcommand) => rollout::run(subcommand).await,
        Command::Agent { .. }
        | Command::Gate(_)
        | Command::Fence(_)
        | Command::Relay { .. }
        | Command::CheckConfig { .. }
        | Command::CheckManifest { .. }
        | Command::CheckImage(_)
        | Command::CheckFit { .. }
        | Command::Version { .. }
        | Command::CompleteNames { .. }
        | Command::Manual { .. } => unreachable!("these commands do not connect to an agent"),
    }
}

/// Prints an error once, with its causes.
fn finish(result: Result<ExitCode, error::CliError>, output: OutputFormat) -> ExitCode {
    result.unwrap_or_else(|error| {
        ErrorReport::from(&error).print(output);
        error.exit_code()
    })
}

#[cfg(test)]
mod tests;
