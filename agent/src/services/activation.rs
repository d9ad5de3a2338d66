//! Prints a warning during activation if this host's manifest will not be applied.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use blixard_daemon::config::Config;
use blixard_proto::api as proto;
use clap::Args;

use crate::client::connect;
use crate::error::CliResult;
use crate::manifest_file::read_manifest;

/// Maximum time by which this check may delay activation.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct ActivationArgs {
    /// Configuration file that this host is switching to
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

/// Warns if the new manifest will stay pending. Prints nothing if that cannot be determined, and never fails the
/// activation.
pub async fn run(args: &ActivationArgs) -> CliResult {
    if let Ok(Some(warning)) = tokio::time::timeout(CHECK_TIMEOUT, pending_warning(args)).await {
        eprintln!("blixard: {warning}");
    }
    Ok(ExitCode::SUCCESS)
}

async fn pending_warning(args: &ActivationArgs) -> Option<String> {
    let config = Config::load(&args.config).ok()?;
    let manifest = config.manifest.as_ref()?;
    let hash = read_manifest(&manifest.path).ok()?.1.hash().to_string();
    let mut client = connect(&config.node.run_dir.join("api.sock")).await.ok()?;
    let heads = client.list_manifests(proto::ListManifestsRequest::default()).await.ok()?.into_inner().heads;
    let head = heads.last().filter(|head| head.hash != hash)?;
    let was_head = heads.iter().any(|head| head.hash == hash);
    let last_offered = std::fs::read_to_string(config.last_offer()).unwrap_or_default();
    // This mirrors the decision of the agent and the cluster when the manifest is offered.
    let is_taken = manifest.authority.unwrap_or_else(|| last_offered.trim() == head.hash);
    (was_head && !is_taken).then(|| {
        format!(
            "this system declares the VMs of an earlier configuration, so the cluster keeps its current manifest; \
             to apply this system's manifest, run `blixard manifest accept {}`",
            config.name()
        )
    })
}
