//! `blixard manifest`, `blixard apply` and `blixard plan`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use blixard_daemon::api::plan_from_backup;
use blixard_model::manifest::Manifest;
use blixard_model::types::VmName;
use blixard_proto::api as proto;
use blixard_proto::api::plan_operation_request::Operation;
use clap::{Args, Subcommand};

use super::trial::test;
use crate::client::{Client, connect};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::manifest_file::read_new_manifest;
use crate::options::{OutputFormat, ReadOptions, WriteOptions};
use crate::output::plan::{section, write_err};
use crate::output::stdout::print;
use crate::output::text::current_style;
use crate::output::{json, releases, text};

#[derive(Subcommand, Debug)]
pub enum ManifestCommand {
    /// List applied manifests, oldest first, and pending manifests, with their revisions and authors
    ///
    /// The most recently applied manifest is the current manifest. An earlier manifest, as from a host that has booted
    /// an old generation, is pending until an operator accepts it. Switching a host back from the current manifest needs
    /// no acceptance, but waits for more than half of the hosts if it changes or removes a VM with data. With
    /// `cluster.adopt = "most-hosts"`, every manifest waits for them.
    #[command(after_long_help = "\
Examples:
  blixard manifest ls
  blixard manifest ls --vms
  blixard manifest ls --json | jq '.held'")]
    #[command(visible_alias = "list")]
    Ls {
        /// List the release of each VM instead; the JSON output always has both
        #[arg(long)]
        vms: bool,
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Accept and apply a pending manifest
    #[command(after_long_help = "\
Examples:
  blixard manifest ls             # list pending manifests
  blixard manifest accept gamma")]
    Accept {
        /// Host that offered the manifest; required if several manifests are pending
        #[arg(value_name = "HOST")]
        node: Option<String>,
        #[command(flatten)]
        confirm: ConfirmOptions,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// Roll back to the previous manifest
    ///
    /// VMs that only the current manifest declares are removed. Volumes keep their current data. A second rollback
    /// undoes the first.
    #[command(after_long_help = "\
Examples:
  blixard manifest rollback")]
    Rollback {
        #[command(flatten)]
        confirm: ConfirmOptions,
        #[command(flatten)]
        options: WriteOptions,
    },
}

pub async fn run(command: ManifestCommand) -> CliResult {
    match command {
        ManifestCommand::Ls { vms, options } => list(&options, vms).await,
        ManifestCommand::Accept { node, confirm, options } => accept(&options, confirm, node).await,
        ManifestCommand::Rollback { confirm, options } => roll_back(&options, confirm).await,
    }
}

/// Prints the applied and the pending manifests, or the releases of the VMs.
async fn list(options: &ReadOptions, lists_vms: bool) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let with_releases = lists_vms || options.output.json;
    let request = proto::ListManifestsRequest { freshness: options.freshness().into(), rollback: None, with_releases };
    let reply = client.list_manifests(request).await.map_err(CliError::Rpc)?.into_inner();

    if options.output.json {
        print(&json::manifests(reply))
    } else if lists_vms {
        print(&releases::table(&reply.releases, current_style()))
    } else {
        print(&text::manifests(&reply, current_style()))
    }
}

/// Applies the pending manifest that `node` has offered, or the only pending manifest.
async fn accept(options: &WriteOptions, confirm: ConfirmOptions, node: Option<String>) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::AcceptManifestRequest { node: node.unwrap_or_default() };
    let operation = Operation::AcceptManifest(request.clone());
    if confirm.confirm(&mut client, "accept the manifest", operation, options.output).await?.is_none() {
        return Ok(ExitCode::SUCCESS);
    }

    let reply = client.accept_manifest(request).await.map_err(CliError::Rpc)?;
    print_applied(&mut client, options.output, reply.get_ref()).await
}

/// Makes the previous manifest current again.
async fn roll_back(options: &WriteOptions, confirm: ConfirmOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::RollBackManifestRequest { from: requester() };
    let operation = Operation::RollBackManifest(request.clone());
    if confirm.confirm(&mut client, "roll back the manifest", operation, options.output).await?.is_none() {
        return Ok(ExitCode::SUCCESS);
    }

    let reply = client.roll_back_manifest(request).await.map_err(CliError::Rpc)?;
    print_applied(&mut client, options.output, reply.get_ref()).await
}

pub async fn apply(
    options: &WriteOptions,
    confirm: ConfirmOptions,
    file: &Path,
    revision: Option<String>,
) -> CliResult {
    let (json, _) = read_new_manifest(file)?;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ManifestRequest { json, from: requester(), revision: revision.unwrap_or_default() };
    if confirm
        .confirm(&mut client, "apply the manifest", Operation::Apply(request.clone()), options.output)
        .await?
        .is_none()
    {
        return Ok(ExitCode::SUCCESS);
    }
    let reply = client.apply(request).await.map_err(CliError::Rpc)?;
    print_applied(&mut client, options.output, reply.get_ref()).await
}

#[derive(Args, Debug)]
pub struct PlanArgs {
    /// Manifest file in JSON, as generated by the NixOS module
    file: PathBuf,
    /// Rehearse the update of each changed VM on an isolated test copy of its present data
    #[arg(long)]
    rehearse: bool,
    /// Rehearse only this VM; can be repeated
    #[arg(long, value_name = "NAME", requires = "rehearse")]
    vm: Vec<VmName>,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn plan(PlanArgs { file, rehearse, vm, options }: &PlanArgs) -> CliResult {
    let (json, manifest) = read_new_manifest(file)?;
    // A misspelt name would pass, with nothing to rehearse.
    if let Some(name) = vm.iter().find(|name| !manifest.vms.contains_key(name)) {
        return Err(CliError::Undeclared(name.clone()));
    }

    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let reply = request_plan(&mut client, json.clone(), manifest).await?;
    if !options.output.json {
        let _ = print(&text::plan(&reply, current_style()))?;
    }
    let mut document = json::plan(reply);
    let mut status = ExitCode::SUCCESS;
    if *rehearse {
        let results = test::rehearse(json, vm, options).await?;
        document["rehearsals"] = results.json();
        status = results.exit_status();
    }
    if options.output.json {
        let _ = print(&format!("{document}\n"))?;
    }
    Ok(status)
}

/// Returns the cluster's plan for a manifest, which `json` encodes.
///
/// An agent of an earlier release rejects a manifest with newer fields, just when an upgrade most needs a plan. This
/// process then computes the plan from a copy of the cluster's state.
pub async fn request_plan(
    client: &mut Client,
    json: Vec<u8>,
    manifest: Manifest,
) -> Result<proto::PlanReply, CliError> {
    let rejection = match client.plan(proto::ManifestRequest { json, from: requester(), ..<_>::default() }).await {
        Ok(reply) => return Ok(reply.into_inner()),
        Err(status) if status.code() == tonic::Code::InvalidArgument => status,
        Err(status) => return Err(CliError::Rpc(status)),
    };

    // Only an admin may read the state. For others, the rejection says more than the lack of that role.
    let request = proto::BackupRequest { freshness: proto::Freshness::Linearizable.into() };
    let mut pieces = client.backup(request).await.map_err(|_| CliError::Rpc(rejection))?.into_inner();
    let mut backup = Vec::new();
    while let Some(piece) = pieces.message().await.map_err(CliError::Rpc)? {
        backup.extend(piece.bytes);
    }
    plan_from_backup(&backup, &manifest).map_err(CliError::Rpc)
}

async fn print_applied(client: &mut Client, output: OutputFormat, reply: &proto::ApplyReply) -> CliResult {
    let short = reply.hash.get(..12).unwrap_or(&reply.hash);
    let was_current = reply.result == "equal";
    if !was_current {
        print_changes(client, &reply.hash).await;
    }
    let text = format!("manifest {short} {}", if was_current { "is already current" } else { "is now current" });
    output.print_result(&text, || serde_json::json!({ "hash": reply.hash, "changed": !was_current }))
}

/// Prints the changes that the history records for the manifest that was just applied.
async fn print_changes(client: &mut Client, hash: &str) {
    let request = proto::ListManifestsRequest { freshness: proto::Freshness::Linearizable.into(), ..<_>::default() };
    // The manifest is current, so the command has succeeded even if this read fails.
    let changes = match client.list_manifests(request).await {
        Ok(reply) => reply.into_inner().heads.into_iter().rfind(|head| head.hash == hash).map(|head| head.diff),
        Err(_) => None,
    };
    let changes = changes.unwrap_or_else(|| vec!["unknown; see `blixard manifest ls`".to_owned()]);
    if !changes.is_empty() {
        write_err(&section("Changed:", changes));
    }
}

/// Returns `USER at HOST` for the manifest history.
fn requester() -> String {
    let user = std::env::var("SUDO_USER").or_else(|_| std::env::var("USER")).unwrap_or_else(|_| "root".to_owned());
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    format!("{user} at {host}")
}
