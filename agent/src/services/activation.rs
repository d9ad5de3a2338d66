//! Prints a warning during activation if the new system's manifest will not be applied, or costs a VM a protection.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use blixard_daemon::amendment::Amendments;
use blixard_daemon::author_note::{AuthorNote, switching_person};
use blixard_daemon::config::Config;
use blixard_model::untrusted;
use blixard_proto::api as proto;
use clap::Args;

use crate::client::connect;
use crate::commands::manifest::request_plan;
use crate::error::CliResult;
use crate::manifest_file::read_manifest;

/// Maximum time by which each check may delay activation.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const SYSTEM_PROFILE: &str = "/nix/var/nix/profiles/system";

#[derive(Args, Debug)]
pub struct ActivationArgs {
    /// Configuration file that this host is switching to
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

/// Warns if the new manifest will stay pending, or else prints the warnings of its plan. Prints nothing if that cannot be
/// determined, and never fails the activation.
pub async fn run(args: &ActivationArgs) -> CliResult {
    let Ok(config) = Config::load(&args.config) else { return Ok(ExitCode::SUCCESS) };
    if let Some(manifest) = &config.manifest
        && let Some(warning) = settle_amendment(&manifest.path)
    {
        eprintln!("blixard: {warning}");
    }
    if let Some(manifest) = &config.manifest
        && let Err(error) = record_switch(&manifest.path)
    {
        eprintln!("blixard: cannot record who has switched this host: {error}");
    }
    if let Ok(Some(warning)) = tokio::time::timeout(CHECK_TIMEOUT, pending_warning(&config)).await {
        eprintln!("blixard: {warning}");
    } else if let Ok(Some(warnings)) = tokio::time::timeout(CHECK_TIMEOUT, plan_warnings(&config)).await {
        for warning in warnings {
            eprintln!("blixard: {warning}");
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Notes who has started this switch, unless the host is booting.
fn record_switch(system_manifest: &Path) -> std::io::Result<()> {
    if std::env::var_os("NIXOS_ACTION").is_none() {
        return Ok(());
    }
    let declared = Amendments::of_host().declared(system_manifest);
    AuthorNote::of_host().record_switch(system_manifest, &declared, switching_person())
}

async fn plan_warnings(config: &Config) -> Option<Vec<String>> {
    let (json, manifest) = read_manifest(&Amendments::of_host().declared(&config.manifest.as_ref()?.path)).ok()?;
    let mut client = connect(&config.node.run_dir.join("api.sock")).await.ok()?;
    let proto::PlanReply { mut warnings, unused_directories, .. } =
        request_plan(&mut client, json, manifest).await.ok()?;
    warnings.extend(unused_directories.iter().map(|directory| untrusted::escape(&directory.line())));
    Some(warnings)
}

/// Removes the amendments that no generation needs. Returns a warning if one applies to the new system.
fn settle_amendment(system_manifest: &Path) -> Option<String> {
    let amendments = Amendments::of_host();
    if let Err(error) = amendments.settle(system_manifest, Path::new(SYSTEM_PROFILE)) {
        return Some(format!("cannot update {}: {error}", amendments.0.display()));
    }

    // A boot has no action, and nobody expects it to change the VMs.
    std::env::var_os("NIXOS_ACTION")?;
    amendments.find(system_manifest)?;
    let warning = "the changes of `deploy --vm` stay in effect, because this system declares the same VMs as before \
                   them; `blixard manifest ls` shows who has deployed them";
    Some(warning.to_owned())
}

async fn pending_warning(config: &Config) -> Option<String> {
    let manifest = config.manifest.as_ref()?;
    let hash = read_manifest(&Amendments::of_host().declared(&manifest.path)).ok()?.1.hash().to_string();
    let mut client = connect(&config.node.run_dir.join("api.sock")).await.ok()?;
    let query = proto::RollbackQuery { host: config.name().to_string(), hash: hash.clone() };
    let request = proto::ListManifestsRequest { rollback: Some(query), ..<_>::default() };
    let proto::ListManifestsReply { heads, rollback, .. } = client.list_manifests(request).await.ok()?.into_inner();

    let current = heads.last().filter(|head| head.hash != hash)?;
    let is_listed = heads.iter().any(|head| head.hash == hash);
    let proto::RollbackPlan { is_earlier, wait_reason } = rollback.unwrap_or_default();
    if !is_earlier && !is_listed {
        return None;
    }

    // This mirrors the decision of the agent and the cluster when the manifest is offered.
    let last_offered = std::fs::read_to_string(config.last_offer()).unwrap_or_default();
    let declared_current = last_offered.trim() == current.hash;
    let accept = format!("run `blixard manifest accept {}`", config.name());
    match (manifest.authority, declared_current) {
        (Some(true), _) => None,
        (None, true) => wait_reason.map(|reason| {
            format!(
                "this system's manifest is an earlier one, and stays pending: {reason}; to apply it, switch most hosts \
                 back, or {accept}"
            )
        }),
        (Some(false), _) | (None, false) => Some(format!(
            "this system declares the VMs of an earlier configuration, so the cluster keeps its current manifest; \
             to apply this system's manifest, {accept}"
        )),
    }
}
