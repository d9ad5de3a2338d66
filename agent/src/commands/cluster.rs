//! `blixard cluster`.

use std::fmt::Write as _;
use std::io::BufRead as _;
use std::path::{Path, PathBuf};

use blixard_core::state::{Node, State};
use blixard_core::types::{ClusterId, Level, NodeId, NodeName};
use blixard_daemon::agent::recovery::{self, Survivor};
use blixard_daemon::config::Config;
use blixard_daemon::web::CA_PATH;
use blixard_proto::api as proto;
use clap::{Args, Subcommand};
use tonic::Status;
use tower::ServiceExt as _;

use crate::client::lookup::get_status;
use crate::client::{connect, connection};
use crate::error::{CliError, CliResult};
use crate::options::{OutputFormat, ReadOptions, WriteOptions};

/// Length of the abbreviated cluster id, as `status` shows it.
const SHORT_ID_LEN: usize = 8;

#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Make another server the leader, and wait until it leads
    #[command(after_long_help = "\
Examples:
  blixard cluster transfer-leader
  blixard cluster transfer-leader beta")]
    TransferLeader {
        /// Name of the server; without it, the most up-to-date one
        name: Option<NodeName>,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Resume failover that is frozen because many hosts fell silent
    ///
    /// VMs of silent hosts start elsewhere again. No VM runs twice: a silent host stops its VMs when its lease ends.
    /// The command holds until fewer hosts are silent.
    #[command(after_long_help = "\
Examples:
  blixard cluster resume")]
    Resume(WriteOptions),
    /// Print the fingerprint of the cluster for a host that joins by its own key
    ///
    /// It is the value of `services.blixard.settings.cluster.authority` on that host.
    #[command(after_long_help = "\
Examples:
  blixard cluster authority
  blixard cluster authority --pem > ca.pem")]
    Authority {
        /// Print the CA certificate instead, with which gRPC clients verify the API
        #[arg(long)]
        pem: bool,
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Replace the cluster secret by the next one
    ///
    /// Put the next secret on every server first (`services.blixard.nextClusterSecretFile`). No host can join or sign
    /// certificates by the old one afterwards.
    #[command(after_long_help = "\
Examples:
  blixard cluster rotate-secret")]
    RotateSecret(WriteOptions),
    /// Replace the certificate authority of the cluster
    ///
    /// Nothing is interrupted: all hosts trust both authorities until each has a certificate of the new one. The
    /// rotation waits for silent hosts, and `blixard status` names them; remove those that never return. Afterwards
    /// create join tokens anew, and set `cluster.authority` anew on hosts that are yet to join.
    #[command(after_long_help = "\
Examples:
  blixard cluster rotate-ca
  blixard cluster rotate-ca --certificate ca.pem --key ca.key")]
    RotateCa {
        /// Certificate of your own authority, in PEM; without it, the cluster makes one
        #[arg(long, value_name = "FILE", requires = "key")]
        certificate: Option<PathBuf>,
        /// Private key of your own authority, in PEM; the cluster keeps it sealed with the cluster secret
        #[arg(long, value_name = "FILE", requires = "certificate")]
        key: Option<PathBuf>,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Start the cluster anew on this host, after most servers are lost for good
    ///
    /// Stop the agent first. This host becomes the only server, with the state that it has. Changes that only the lost
    /// servers had are lost. VMs on this host run on. The command says what it is about to do, and asks.
    /// docs/recovery.md has all steps.
    #[command(after_long_help = "\
Examples:
  systemctl stop blixard
  blixard cluster recover --secret-file /var/lib/secrets/blixard
  systemctl start blixard")]
    Recover(RecoverArgs),
    /// Bring this host back into a cluster that was recovered or restored
    ///
    /// Stop the agent first. The host's old state is set aside, and it joins again when the agent starts. Its VMs run
    /// on, except those that the cluster runs elsewhere.
    #[command(after_long_help = "\
Examples:
  systemctl stop blixard
  blixard cluster rejoin
  systemctl start blixard")]
    Rejoin(OfflineArgs),
}

#[derive(Args, Debug)]
pub struct RecoverArgs {
    #[command(flatten)]
    offline: OfflineArgs,
    /// ID of the cluster, as `blixard status` shows it; without it, the command asks for the ID
    #[arg(long, value_name = "CLUSTER")]
    confirm: Option<String>,
}

/// The arguments of verbs that run while no agent does.
#[derive(Args, Debug)]
pub struct OfflineArgs {
    /// Configuration of this host
    #[arg(long, value_name = "FILE", default_value = "/etc/blixard/config.toml")]
    config: PathBuf,
    /// File with the cluster secret; needed where the configured one exists only while the agent runs
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    pub output: OutputFormat,
}

impl OfflineArgs {
    pub fn config(&self) -> Result<Config, CliError> {
        let mut config = Config::load(&self.config).map_err(CliError::Config)?;
        if let Some(file) = &self.secret_file {
            (config.cluster.secret_file, config.cluster.next_secret_file) = (Some(file.clone()), None);
        }
        Ok(config)
    }
}

pub async fn run(command: &ClusterCommand) -> CliResult {
    match command {
        ClusterCommand::Authority { pem: true, options } => print_certificates(options).await,
        ClusterCommand::Authority { pem: false, options } => {
            let authority = get_status(options).await?.cluster.unwrap_or_default().authority;
            if authority.is_empty() {
                return Err(CliError::Rpc(Status::unavailable("the cluster is being founded: try again")));
            }
            options.output.print_result(&authority, || serde_json::json!({ "authority": authority }))
        }
        ClusterCommand::Resume(options) => {
            let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
            client.resume_takeover(proto::ResumeTakeoverRequest {}).await.map_err(CliError::Rpc)?;
            options.output.print_message("failover is resumed")
        }
        ClusterCommand::TransferLeader { name, options } => {
            let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
            let name = name.as_ref().map(ToString::to_string).unwrap_or_default();
            let request = proto::TransferLeaderRequest { name };
            let leader = client.transfer_leader(request).await.map_err(CliError::Rpc)?.into_inner().leader;
            options.output.print_result(&format!("{leader} is the leader"), || serde_json::json!({ "leader": leader }))
        }
        ClusterCommand::RotateCa { certificate, key, options } => {
            let given = certificate.as_ref().zip(key.as_ref()).map(|(certificate, key)| {
                Ok(proto::GivenAuthority { certificate: read(certificate)?, key: read(key)? })
            });
            let given = given.transpose()?;
            let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
            client.rotate_authority(proto::RotateAuthorityRequest { given }).await.map_err(CliError::Rpc)?;
            let message =
                "the certificate authority is being rotated: `blixard status` names the hosts that it waits for";
            options.output.print_message(message)
        }
        ClusterCommand::RotateSecret(options) => {
            let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
            client.rotate_secret(proto::RotateSecretRequest {}).await.map_err(CliError::Rpc)?;
            options.output.print_message(
                "the next secret is in force: name it in cluster.secret_file on every host, and leave cluster.next_secret_file \
                 out; `blixard status` names the hosts that are left",
            )
        }
        ClusterCommand::Recover(args) => recover(args),
        ClusterCommand::Rejoin(offline) => rejoin(offline),
    }
}

fn read(path: &Path) -> Result<String, CliError> {
    std::fs::read_to_string(path).map_err(|source| CliError::ReadAuthority { path: path.to_owned(), source })
}

async fn print_certificates(options: &ReadOptions) -> CliResult {
    const MAX_BYTES: usize = 1 << 20;
    let failed = |reason: &str| CliError::Rpc(Status::unavailable(format!("cannot get the CA certificate: {reason}")));
    let agent = connection(options.path()).await.map_err(CliError::Connect)?;
    let request = http::Request::get(CA_PATH).body(tonic::body::Body::empty()).expect("the path is valid");
    let response = agent.oneshot(request).await.map_err(|error| failed(&error.to_string()))?;
    let status = response.status();
    let body = axum::body::to_bytes(axum::body::Body::new(response.into_body()), MAX_BYTES).await;
    let body = body.map_err(|error| failed(&error.to_string()))?;
    let text = String::from_utf8_lossy(&body);
    if text.is_empty() {
        return Err(CliError::Rpc(Status::unimplemented("")));
    }
    if !status.is_success() {
        return Err(failed(&text));
    }
    options.output.print_result(text.trim_end(), || serde_json::json!({ "pem": text }))
}

fn recover(args: &RecoverArgs) -> CliResult {
    let survivor = recovery::load_survivor(args.offline.config()?, Level::NEWEST).map_err(CliError::Recovery)?;
    let cluster = survivor.cluster();
    let output = args.offline.output;
    output.print_progress(&warning(&survivor))?;
    confirm(cluster, args.confirm.as_deref(), output)?;
    let epoch = survivor.recover().map_err(CliError::Recovery)?;
    output.print_message(&format!(
        "cluster {} is in epoch {}: start the agent, with `systemctl start blixard`",
        short_id(cluster),
        epoch.number
    ))
}

fn rejoin(offline: &OfflineArgs) -> CliResult {
    let kept = recovery::rejoin(&offline.config()?).map_err(CliError::Recovery)?;
    offline.output.print_message(&format!(
        "what this host had of the cluster is in {}: start the agent, with `systemctl start blixard`, and it rejoins",
        kept.display()
    ))
}

fn warning(survivor: &Survivor) -> String {
    let (state, node) = (survivor.state(), survivor.node());
    let name = state.nodes().get(&node).map_or_else(String::new, |member| member.name.to_string());
    let (last, uncommitted) = survivor.entries();
    let mut text = format!(
        "This makes {name} a cluster alone, with what it has of cluster {}: all up to log entry {last}",
        short_id(survivor.cluster()),
    );
    if uncommitted > 0 {
        let _ = write!(text, ", of which a majority may never have had the last {uncommitted}");
    }
    text += ".\nDo it only if a majority of the servers is lost for good: what they acknowledged since is lost with them.\n";
    text += &absent_hosts_warning(state, |id, _| id != node);
    let _ = writeln!(
        text,
        "\nWhat runs on {name} runs on. Its data as it is stays in {}.",
        survivor.archive_dir().display()
    );
    text
}

/// Lists the hosts that will be marked absent, and the consequences. Returns an empty string if there are none.
pub fn absent_hosts_warning(state: &State, is_other: impl Fn(NodeId, &Node) -> bool) -> String {
    let mut others = state.nodes().iter().filter(|(id, member)| is_other(**id, member)).peekable();
    if others.peek().is_none() {
        return String::new();
    }
    let mut text = "\nThese hosts are refused afterwards, as it is unknown what they run:\n".to_owned();
    for (_, member) in others {
        let _ = writeln!(text, "  {} at {}", member.name, member.address);
    }
    text += "Nothing is started anywhere, until each of them has rejoined, or is removed as dead:\n  \
             blixard cluster rejoin            on it; what it runs, and is to run, runs on\n  \
             blixard node remove NAME --dead   here, once nothing runs on it any more\n";
    text
}

/// Requires the user to confirm by giving the cluster id.
pub fn confirm(cluster: ClusterId, given: Option<&str>, output: OutputFormat) -> Result<(), CliError> {
    let short = short_id(cluster);
    let mut named = given.unwrap_or_default().to_owned();
    if given.is_none() {
        output.print_progress(&format!("\nType {short}, the cluster's name, to go on: "))?;
        std::io::stdin().lock().read_line(&mut named).map_err(CliError::Confirm)?;
    }
    if named.trim().len() >= SHORT_ID_LEN && cluster.to_string().starts_with(named.trim()) {
        return Ok(());
    }
    Err(CliError::NotConfirmed { cluster: short })
}

pub fn short_id(cluster: ClusterId) -> String {
    cluster.to_string().chars().take(SHORT_ID_LEN).collect()
}
