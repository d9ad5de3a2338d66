//! `blixard vm adopt`: turns a VM of microvm.nix's host module into a cluster VM on the same host.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use blixard_daemon::config::Config;
use blixard_host::account::AccountIds;
use blixard_host::import::adopt::AdoptError;
use blixard_host::import::adopt::declaration::declaration;
use blixard_host::import::adopt::record::AdoptionRecord;
use blixard_host::import::adopt::source::{AdoptionSource, SourceName};
use blixard_host::import::adopt::stage::Adoption;
use blixard_host::import::adopt::unit::StoppedUnit;
use blixard_host::shell::word;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::progress::VolumeProgress;
use blixard_model::types::{InstanceId, VmName};
use blixard_sys::error_chain;
use blixard_volume_job::invalidate_copy;
use clap::Args;

use super::import::ensure_unused;
use super::meter::with_meter;
use super::wait_until_reported;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;

const STATE_DIR: &str = "/var/lib/microvms";

#[derive(Args, Clone, Debug)]
pub struct AdoptArgs {
    /// Name of the VM in `microvm.vms`, or as given to the `microvm` command
    vm: SourceName,
    /// Name of the VM in the cluster, if it differs
    #[arg(long, value_name = "NAME")]
    name: Option<VmName>,
    /// Adopt the VM instead of only printing the plan
    #[arg(long)]
    yes: bool,
    /// Let microvm.nix start the VM again, once it is not in the cluster
    #[arg(long, conflicts_with_all = ["name", "convert_share"])]
    undo: bool,
    /// Turn the writable share of this directory into a volume; may be repeated
    #[arg(long, value_name = "DIR")]
    convert_share: Vec<PathBuf>,
    /// State directory of microvm.nix, as in `microvm.stateDir`
    #[arg(long, value_name = "DIR", default_value = STATE_DIR)]
    from: PathBuf,
    /// Configuration file of this host
    #[arg(long, value_name = "FILE", default_value = "/etc/blixard/config.toml")]
    config: PathBuf,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn adopt(args: &AdoptArgs) -> CliResult {
    let AdoptArgs { vm: old, name, yes, config, options, .. } = args;
    let config = Config::load(config).map_err(CliError::Config)?;
    if args.undo {
        return super::undo_adoption::undo(old, &config, options).await;
    }

    let source = read_source(args).map_err(CliError::Adopt)?;
    let vm = match name {
        Some(name) => name.clone(),
        None => old.in_cluster().map_err(CliError::Adopt)?,
    };
    let instance = InstanceId { vm: vm.clone(), replica: 0 };
    ensure_unused(options, &instance, config.name()).await?;

    let volumes = VolumeDir::new(&config.node.data_dir);
    let record = AdoptionRecord::of(&volumes, old);
    if let Some(adopted_as) = record.read().map_err(CliError::Adopt)?
        && adopted_as != vm
    {
        return Err(CliError::Adopt(AdoptError::AdoptedAs { name: old.as_str().to_owned(), vm: adopted_as }));
    }

    if !yes {
        let to = volumes.path(&instance.to_string());
        return options.output.print_message(&plan(args, &source, &to, &declaration(&source, &vm, config.name())));
    }

    let owner = AccountIds::lookup(&config.vm_account(), None);
    let owner = owner.map_err(|error| CliError::Adopt(AdoptError::Account(error)))?;
    let unit = source.unit();
    let own_args = args.clone();
    let id = instance.clone();
    let stop_and_copy = move |progress: &VolumeProgress| -> Result<_, AdoptError> {
        let adoption = Adoption::begin(&volumes, &id, &owner, &source, progress)?;
        let stopped = StoppedUnit::stop(&source.unit())?;
        let copied = copy(adoption, &own_args, &stopped, progress);
        Ok((stopped, copied))
    };
    let (stopped, copied) = with_meter(stop_and_copy).await.map_err(CliError::Adopt)?;

    // The old VM is stopped now, so any failure of these steps must start it again.
    let completed = async {
        let copied = copied.map_err(CliError::Adopt)?;
        let source = commit(copied, options, &instance, &config).await?;
        // The old VM's unit cannot start once the record exists, so write it only after all else has succeeded.
        record.write(&vm).map_err(CliError::Adopt)?;
        Ok::<_, CliError>(source)
    };
    match completed.await {
        Ok(source) => {
            stopped.keep_stopped();
            let declaration = declaration(&source, &vm, config.name());
            options.output.print_message(success_message(old, &source, &declaration).trim_end())
        }
        Err(error) => {
            restart_old_vm(stopped, &unit, options);
            Err(error)
        }
    }
}

/// Starts the old VM's unit again after a failed adoption, if it was active before.
fn restart_old_vm(stopped: StoppedUnit, unit: &str, options: &WriteOptions) {
    if stopped.was_active {
        // The terminal may be gone, which must not prevent the restart.
        _ = options.output.print_progress(&format!("restarting {unit}\n"));
    }
    if let Err(error) = stopped.restore() {
        eprintln!("warning: {}", error_chain(&error));
    }
}

/// Describes a completed adoption, and what the user must do next.
fn success_message(old: &SourceName, source: &AdoptionSource, declaration: &str) -> String {
    let old = old.as_str();
    let copied = match source.volume_names().as_slice() {
        [] => "has no images to copy".to_owned(),
        images => format!("its volumes were copied and verified ({})", images.join(", ").escape_debug()),
    };
    format!(
        "{old} has stopped, and {copied}. Declare the VM as follows, then run `nixos-rebuild switch`:\n\n\
         {declaration}{}",
        not_copied(source)
    )
}

fn read_source(args: &AdoptArgs) -> Result<AdoptionSource, AdoptError> {
    let mut source = AdoptionSource::read(&args.from, &args.vm)?;
    source.convert_shares(&args.convert_share)?;
    Ok(source)
}

/// Verified copies that are not yet the instance's volumes.
struct Copied {
    adoption: Adoption,
    source: AdoptionSource,
    warnings: Vec<String>,
}

fn copy(
    adoption: Adoption,
    args: &AdoptArgs,
    unit: &StoppedUnit,
    progress: &VolumeProgress,
) -> Result<Copied, AdoptError> {
    // Read the directory again, because it could change while the VM was running.
    let mut source = read_source(args)?;
    let warnings = adoption.copy(&mut source, progress)?;
    unit.ensure_stopped()?;
    Ok(Copied { adoption, source, warnings })
}

/// Makes the copies the instance's volumes, and waits until they are reported to the cluster.
async fn commit(
    Copied { adoption, source, warnings }: Copied,
    options: &WriteOptions,
    instance: &InstanceId,
    config: &Config,
) -> Result<AdoptionSource, CliError> {
    let own = config.name();
    if source.volume_names().is_empty() {
        return Ok(source);
    }
    // The VM may have been declared in the meantime.
    ensure_unused(options, instance, own).await?;
    let previous = adoption.commit().map_err(CliError::Adopt)?;
    invalidate_copy(config, instance)?;
    let moved = previous.map(|to| format!("the earlier volumes of {instance} were moved to {}", word(&to)));
    for warning in warnings.into_iter().chain(moved) {
        eprintln!("warning: {warning}");
    }
    let is_reported = wait_until_reported(options, instance, own).await?;
    is_reported.then_some(source).ok_or(CliError::Adopt(AdoptError::NotReported))
}

fn plan(args: &AdoptArgs, source: &AdoptionSource, to: &Path, declaration: &str) -> String {
    let old = source.name.as_str();
    let unit = source.unit();
    let to = word(to);

    let mut flags = args.name.as_ref().map_or_else(String::new, |name| format!(" --name {name}"));
    if args.from != Path::new(STATE_DIR) {
        let _ = write!(flags, " --from {}", word(&args.from));
    }

    let mut steps = String::new();
    for (name, image) in &source.images {
        let mib = image.bytes.div_ceil(1 << 20);
        let from = word(&image.path);
        let _ = writeln!(steps, "  copy {}, {mib} MiB, from {from} to {to}", name.escape_debug());
    }
    for share in source.converted_shares() {
        let from = word(&share.path);
        let _ = write!(flags, " --convert-share {from}");
        let _ = writeln!(steps, "  convert the share {from} to the volume {} in {to}", share.image);
    }

    format!(
        "`blixard vm adopt {old}{flags} --yes` will:\n  stop {unit}\n{steps}{}\n\
         Then declare the VM as follows, and run `nixos-rebuild switch`:\n\n{declaration}\n\
         {} is not modified. To revert before the switch, run `blixard vm adopt {old} --undo` and `systemctl start {unit}`.",
        not_copied(source),
        word(&source.directory)
    )
}

/// Returns the paragraphs that name the data that does not become a volume.
fn not_copied(source: &AdoptionSource) -> String {
    let paragraph = |heading: &str, lines: Vec<String>| {
        if lines.is_empty() { String::new() } else { format!("\n{heading}:\n  {}\n", lines.join("\n  ")) }
    };
    let shares = source.shares.iter().filter(|share| !share.is_converted);
    paragraph(
        "Left behind on this host, and neither copied nor backed up",
        source.left_behind.iter().map(word).collect(),
    ) + &paragraph(
        "Writable shares pin the VM to this host, and are not backed up. To turn one into a volume, add its option",
        shares.map(|share| format!("--convert-share {}", word(&share.path))).collect(),
    )
}
