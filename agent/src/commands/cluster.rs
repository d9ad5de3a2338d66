//! `blixard cluster`.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use blixard_daemon::agent::recovery::{self, Survivor};
use blixard_daemon::web::CA_PATH;
use blixard_model::limits;
use blixard_model::types::{Level, NodeName};
use blixard_proto::api as proto;
use blixard_sys::input;
use clap::{Args, Subcommand};
use tonic::Status;
use tower::ServiceExt as _;

use super::backup::{BackupArgs, RestoreArgs, backup, restore};
use super::offline::{Confirmation, OfflineArgs, absent_hosts_warning, confirm, short_id};
use super::shutdown::{ShutdownArgs, shutdown};
use crate::client::lookup::get_status;
use crate::client::{connect, connection};
use crate::error::{CliError, CliResult};
use crate::options::{ReadOptions, WriteOptions};

#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Transfer leadership to another server
    #[command(after_long_help = "\
Examples:
  blixard cluster transfer-leader
  blixard cluster transfer-leader beta")]
    TransferLeader {
        /// Server to transfer leadership to [default: the fastest server]
        #[arg(value_name = "HOST")]
        name: Option<NodeName>,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Resume failover after it was frozen because many hosts became unreachable
    ///
    /// VMs with automatic failover then start on other hosts. No VM runs twice, because an unreachable host suspends or
    /// kills these VMs when its lease expires. The override lasts until fewer hosts are unreachable.
    #[command(after_long_help = "\
Examples:
  blixard cluster resume")]
    Resume(WriteOptions),
    /// Stop all guests, then power off all hosts
    ///
    /// Guests shut down in the reverse of their start order. No new move begins. When the hosts are powered on again, the
    /// VMs start by themselves. The command requires a quorum, and exits with 1 if a guest or a host is left behind.
    #[command(after_long_help = "\
Examples:
  blixard cluster shutdown --dry-run
  blixard cluster shutdown --yes --timeout 3m
  blixard cluster shutdown --cancel")]
    Shutdown(ShutdownArgs),
    /// Print the cluster's CA fingerprint, for hosts that join with their own key
    ///
    /// Set `services.blixard.settings.cluster.authority` to this value on the joining host.
    #[command(after_long_help = "\
Examples:
  blixard cluster authority
  blixard cluster authority --pem > ca.pem")]
    Authority {
        /// Print the CA certificate instead, which gRPC clients use to verify the API
        #[arg(long)]
        pem: bool,
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Rotate the cluster secret
    ///
    /// Install the next secret on every server first (`services.blixard.nextClusterSecretFile`). After the rotation,
    /// the old secret can no longer be used to join or to sign certificates.
    #[command(after_long_help = "\
Examples:
  blixard cluster rotate-secret")]
    RotateSecret(WriteOptions),
    /// Rotate the cluster's certificate authority (CA)
    ///
    /// There is no downtime: hosts trust both CAs until every host has a certificate from the new CA. The rotation
    /// waits for unreachable hosts, which `blixard status` lists; remove those that will not return. Afterwards,
    /// recreate join tokens and update `cluster.authority` on hosts that have not joined yet.
    #[command(after_long_help = "\
Examples:
  blixard cluster rotate-ca
  blixard cluster rotate-ca --certificate ca.pem --key ca.key")]
    RotateCa {
        /// Certificate of your own CA, in PEM format; if omitted, the cluster generates a CA
        #[arg(long, value_name = "FILE", requires = "key")]
        certificate: Option<PathBuf>,
        /// Private key of your own CA, in PEM format; stored encrypted with the cluster secret
        #[arg(long, value_name = "FILE", requires = "certificate")]
        key: Option<PathBuf>,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Back up the cluster state to a file
    ///
    /// The cluster keeps running during the backup. The file is verified before it is renamed to its final name.
    /// The CA key and the saved files of VMs in the backup cannot be decrypted without the cluster secret, so back that
    /// up as well. Volumes are not in it: `blixard volume backup` backs those up.
    #[command(after_long_help = "\
Examples:
  blixard cluster backup /var/backup/cluster-$(date +%F)")]
    Backup(BackupArgs),
    /// Restore a cluster from a backup, with only this host
    ///
    /// Stop the agent first. This host must not be a member of a cluster, and must have the backup's cluster secret.
    /// The command describes its effects and prompts for confirmation.
    #[command(after_long_help = "\
Examples:
  systemctl stop blixard
  blixard cluster restore /var/backup/blixard-2026-12-01 --secret-file /var/lib/secrets/blixard")]
    Restore(RestoreArgs),
    /// Recover the cluster on this host after a permanent loss of quorum
    ///
    /// Stop the agent first. This host becomes the only server, using its local state. Changes that were not replicated
    /// to this host are lost. VMs with manual failover on this host keep running, and those with automatic failover
    /// must restart. No VM starts until every other host has rejoined or is declared dead, and all standbys count as
    /// out of sync. The command describes its effects and prompts for confirmation. See
    /// docs/manual/recovery.md for the full procedure.
    #[command(after_long_help = "\
Examples:
  systemctl stop blixard
  blixard cluster recover --secret-file /var/lib/secrets/blixard
  systemctl start blixard")]
    Recover(RecoverArgs),
    /// Rejoin a cluster that was recovered or restored
    ///
    /// Stop the agent first. The host's old state is archived, and the host rejoins when the agent starts. Its VMs with
    /// manual failover keep running, except those that the cluster runs on other hosts. Those with automatic failover
    /// must restart.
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
    #[command(flatten)]
    confirmation: Confirmation,
}

pub async fn run(command: &ClusterCommand) -> CliResult {
    match command {
        ClusterCommand::Authority { pem: true, options } => print_certificates(options).await,
        ClusterCommand::Authority { pem: false, options } => print_fingerprint(options).await,
        ClusterCommand::Shutdown(args) => shutdown(args).await,
        ClusterCommand::Resume(options) => resume_failover(options).await,
        ClusterCommand::TransferLeader { name, options } => transfer_leader(name.as_ref(), options).await,
        ClusterCommand::RotateCa { certificate, key, options } => {
            rotate_ca(certificate.as_deref(), key.as_deref(), options).await
        }
        ClusterCommand::RotateSecret(options) => rotate_secret(options).await,
        ClusterCommand::Backup(args) => backup(args).await,
        ClusterCommand::Restore(args) => restore(args).await,
        ClusterCommand::Recover(args) => recover(args),
        ClusterCommand::Rejoin(offline) => rejoin(offline),
    }
}

/// Prints the fingerprint of the cluster's CA.
async fn print_fingerprint(options: &ReadOptions) -> CliResult {
    let authority = get_status(options).await?.cluster.unwrap_or_default().authority;
    if authority.is_empty() {
        return Err(CliError::Rpc(Status::unavailable("the cluster is still bootstrapping\nhint: try again")));
    }
    options.output.print_result(&authority, || serde_json::json!({ "authority": authority }))
}

/// Resumes a frozen failover.
async fn resume_failover(options: &WriteOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    client.resume_takeover(proto::ResumeTakeoverRequest {}).await.map_err(CliError::Rpc)?;
    options.output.print_message("failover is resumed")
}

/// Transfers leadership to the server `name`, or to the fastest server.
async fn transfer_leader(name: Option<&NodeName>, options: &WriteOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::TransferLeaderRequest { name: name.map_or_default(ToString::to_string) };
    let leader = client.transfer_leader(request).await.map_err(CliError::Rpc)?.into_inner().leader;
    options.output.print_result(&format!("{leader} is the leader"), || serde_json::json!({ "leader": leader }))
}

/// Starts a rotation to the CA in these files, or to one that the cluster generates.
async fn rotate_ca(certificate: Option<&Path>, key: Option<&Path>, options: &WriteOptions) -> CliResult {
    let given = match (certificate, key) {
        (Some(certificate), Some(key)) => {
            Some(proto::GivenAuthority { certificate: read(certificate)?, key: read(key)? })
        }
        _ => None,
    };

    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    client.rotate_authority(proto::RotateAuthorityRequest { given }).await.map_err(CliError::Rpc)?;

    let message = "the certificate authority is being rotated; `blixard status` lists the remaining hosts";
    options.output.print_message(message)
}

/// Makes the next cluster secret the current one.
async fn rotate_secret(options: &WriteOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    client.rotate_secret(proto::RotateSecretRequest {}).await.map_err(CliError::Rpc)?;
    options.output.print_message(
        "the cluster secret is rotated; on every host, set cluster.secret_file to the new secret and remove \
         cluster.next_secret_file; `blixard status` lists the remaining hosts",
    )
}

fn read(path: &Path) -> Result<String, CliError> {
    input::read_text(path, limits::PEM_FILE).map_err(|source| CliError::ReadAuthority { path: path.to_owned(), source })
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
    confirm(cluster, &args.confirmation, output)?;
    let epoch = survivor.recover().map_err(CliError::Recovery)?;
    output.print_message(&format!(
        "cluster {} is in epoch {}; start the agent with `systemctl start blixard`",
        short_id(cluster),
        epoch.number
    ))
}

fn rejoin(offline: &OfflineArgs) -> CliResult {
    let kept = recovery::rejoin(&offline.config()?).map_err(CliError::Recovery)?;
    offline.output.print_message(&format!(
        "this host's old cluster state is archived in {}; to rejoin, start the agent with `systemctl start blixard`",
        kept.display()
    ))
}

fn warning(survivor: &Survivor) -> String {
    let state = survivor.state();
    let node = survivor.node();
    let name = state.nodes().get(&node).map_or_else(String::new, |member| member.name.to_string());
    let (last, uncommitted) = survivor.entries();
    let mut text = format!(
        "This recovers cluster {} with {name} as its only server, using the local state up to log entry {last}",
        short_id(survivor.cluster()),
    );
    if uncommitted > 0 {
        let _ = write!(text, " (the last {uncommitted} may be uncommitted)");
    }
    text += ".\nContinue only if a majority of the servers is permanently lost. \
             Later changes that they acknowledged will be lost.\n";
    text += &absent_hosts_warning(state, |id, _| id != node);
    let _ = writeln!(
        text,
        "\nVMs and tasks on {name} keep running, except VMs with automatic failover. \
         Its current data will be archived in {}.",
        survivor.archive_dir().display()
    );
    text
}
