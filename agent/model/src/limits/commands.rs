//! The limits on commands. API handlers check them, and the leader checks them again for commands from its peers.

use super::{
    ADDRESS, AUDIT_TEXT, CAPABILITIES, CONFIG_ENTRIES, EXAMINED_RUNNERS, Excess, HOST_FACTS, MANIFEST_PART,
    MANIFEST_PARTS, MESSAGE, NAME, PEM_FILE, REBOOT_HOSTS, REPORTED, SAVED_FILES, SEALED_KEYS, SYSTEM, TASK_ARGUMENTS,
    TASK_COMMAND, TUNNEL_HOSTS, VMS, check_labels, check_manifest, check_vm,
};
use crate::author::Author;
use crate::command::{
    Command, DiskReport, Downtime, LogEntry, ManifestOrigin, NodeInfo, ShutdownStep, TaskReport, TaskSpec, VmReport,
};
use crate::format;
use crate::migration::MigrationReport;
use crate::replication::CopyReport;
use crate::types::{Labels, NodeId};

/// Checks an entry that is about to be appended to the log.
///
/// `is_registered` returns whether a node is already registered with these labels. Such labels pass at any size,
/// because a host that cannot register cannot manage its VMs.
///
/// # Errors
/// Returns the first excess.
pub fn check_proposal(entry: &LogEntry, is_registered: impl FnOnce(NodeId, &Labels) -> bool) -> Result<(), Excess> {
    if let Some(action) = entry.request.as_ref().and_then(|request| request.action.as_ref()) {
        AUDIT_TEXT.check("the audited user", action.user.len())?;
        AUDIT_TEXT.check("the audited action", action.description.len())?;
    }
    check_command(&entry.command)?;
    let Command::RegisterNode { node, info, .. } = &entry.command else { return Ok(()) };
    check_labels("node.labels", &info.labels)
        .or_else(|excess| if is_registered(*node, &info.labels) { Ok(()) } else { Err(excess) })
}

/// Checks every list and string of a command, except a host's labels: see [`check_proposal`].
///
/// # Errors
/// Returns the first excess.
#[deny(clippy::wildcard_enum_match_arm)]
pub fn check_command(command: &Command) -> Result<(), Excess> {
    match command {
        Command::Admit(host)
        | Command::Rejoin { host, .. }
        | Command::RedeemToken { host, .. }
        | Command::AdmitDeclared { host, .. } => ADDRESS.check("node.address", host.address.as_str().len()),
        Command::RegisterNode { address, info, .. } => {
            ADDRESS.check("node.address", address.as_str().len()).and_then(|()| check_host(info))
        }
        Command::AddUser { user, .. } => {
            super::USER_VMS.check("vms", user.vms.len()).and(NAME.check("creator", user.creator.len()))
        }
        Command::OfferManifest { manifest, from: ManifestOrigin::User(from) } => {
            NAME.check("from", from.len()).and_then(|()| check_manifest(manifest))
        }
        Command::OfferManifest { manifest, .. } => check_manifest(manifest),
        Command::RollBackManifest { from } => NAME.check("from", from.len()),
        Command::OfferManifestHash { from: ManifestOrigin::User(from), author, .. } => {
            NAME.check("from", from.len()).and_then(|()| check_author(author))
        }
        Command::OfferManifestHash { author, .. } => check_author(author),
        Command::ListManifestParts { parts, .. } => MANIFEST_PARTS.check("the manifest", parts.len()),
        Command::PutManifestPart { bytes, .. } => MANIFEST_PART.check("a part of the manifest", bytes.len()),
        Command::PutVm { name, spec, .. } => check_vm(name, spec),
        Command::RollBackToRelease { vm, release } => check_vm(vm, release),
        Command::ReportMigration { report: MigrationReport::Failed(failure), .. } => {
            MESSAGE.check("the error of a migration", failure.message().map_or(0, str::len))
        }
        Command::Report { vms, tasks, .. } => check_report(vms, tasks),
        Command::ReportHold { report, .. } => {
            MANIFEST_PART.check("the report of a hold", format::encode_row(report).len())
        }
        Command::ReportDisk { report: DiskReport::Hanging { launched }, .. } => {
            REPORTED.check("the launched instances", launched.len())
        }
        Command::ReportVolumes { directories, .. } => {
            REPORTED.check("the volume directories", directories.len())?;
            directories.iter().try_for_each(|found| MESSAGE.check("the name of a volume directory", found.name.len()))
        }
        Command::ReportSuspension { suspension, .. } => REPORTED
            .check("the suspended instances", suspension.instances.frozen.len() + suspension.instances.killed.len()),
        Command::StepShutdown { step: ShutdownStep::Stop(instances), .. } => {
            REPORTED.check("the instances to stop", instances.len())
        }
        Command::RunTask(task) => check_task(task),
        Command::RotateAuthority { certificate, sealed_key } => {
            PEM_FILE.check("certificate", certificate.len()).and(PEM_FILE.check("key", sealed_key.len()))
        }
        Command::Reseal { keys } => {
            SEALED_KEYS.check("keys", keys.len())?;
            keys.iter().try_for_each(|key| PEM_FILE.check("a sealed key", key.sealed.len()))
        }
        Command::BeginReboots { nodes } => REBOOT_HOSTS.check("nodes", nodes.len()),
        Command::AcceptDowntime { downtime: Downtime::Vms(vms), .. } => VMS.check("accepted_downtime", vms.len()),
        Command::ReportCopy { report: CopyReport::Failed(why), .. } => MESSAGE.check("the reason", why.len()),
        Command::HaltReboots { why } => MESSAGE.check("the reason", why.as_ref().map_or(0, String::len)),
        Command::SaveFiles { saved, .. } => SAVED_FILES.check("the saved files", saved.archive.len()),
        #[cfg(feature = "next-level")]
        Command::UpgradeProbe { words, .. } => MESSAGE.check("words", words.len()),
        // These have a bounded size, or are decisions, which the leader accepts from no one else.
        Command::Bootstrap { .. }
        | Command::StepRollout { .. }
        | Command::AcceptManifest { .. }
        | Command::SetNodeAlive { .. }
        | Command::Place { .. }
        | Command::Unplace { .. }
        | Command::PlaceTask { .. }
        | Command::SetVmRunning { .. }
        | Command::RemoveVm { .. }
        | Command::DeleteSavedFiles { .. }
        | Command::RaiseLevel { .. }
        | Command::CheckState
        | Command::StateHash { .. }
        | Command::RemoveNode { .. }
        | Command::ForgetNode { .. }
        | Command::ReturnNode { .. }
        | Command::CreateToken { .. }
        | Command::RevokeToken { .. }
        | Command::AddServer { .. }
        | Command::ReportRotation { .. }
        | Command::SetAvailability { .. }
        | Command::Move { .. }
        | Command::Arm { .. }
        | Command::Fence { .. }
        | Command::ConfirmDead { .. }
        | Command::SetFailoverFrozen { .. }
        | Command::ResumeFailover
        | Command::ControlRollout { .. }
        | Command::CancelTask { .. }
        | Command::RemoveTask { .. }
        | Command::RebootNode { .. }
        | Command::Restart { .. }
        | Command::ExpireTask { .. }
        | Command::RemoveUser { .. }
        | Command::AcceptDowntime { .. }
        | Command::DecideStandby { .. }
        | Command::ReportCopy { .. }
        | Command::ReportDisk { .. }
        | Command::MoveVolumes { .. }
        | Command::AcceptCopy { .. }
        | Command::DrainVolumes { .. }
        | Command::Migrate { .. }
        | Command::DecideMigration { .. }
        | Command::ReportMigration { .. }
        | Command::DrainLive { .. }
        | Command::ForgetChosenNode { .. }
        | Command::BeginShutdown { .. }
        | Command::CancelShutdown
        | Command::StepShutdown { .. }
        | Command::DecideFloating { .. }
        | Command::DecideScheduling { .. }
        | Command::RecordAction => Ok(()),
    }
}

fn check_author(Author { person, revision, vms }: &Author) -> Result<(), Excess> {
    super::AUTHOR.check("the person", person.chars().count())?;
    super::AUTHOR.check("the revision", revision.as_ref().map_or(0, |revision| revision.id.chars().count()))?;
    super::AUTHOR_VMS.check("the VMs of the revision", vms.len())
}

fn check_report(vms: &[VmReport], tasks: &[TaskReport]) -> Result<(), Excess> {
    REPORTED.check("the reported instances", vms.len())?;
    REPORTED.check("the reported tasks", tasks.len())?;
    let findings = vms.iter().filter_map(|vm| vm.finding.as_deref()?.ignored_failure());
    let of_vms = vms.iter().map(|vm| vm.message.as_str()).chain(findings);
    let mut messages = of_vms.chain(tasks.iter().map(|task| task.message.as_str()));
    messages.try_for_each(|message| MESSAGE.check("a reported message", message.len()))
}

fn check_task(task: &TaskSpec) -> Result<(), Excess> {
    TASK_ARGUMENTS.check("command", task.command.len())?;
    TASK_COMMAND.check("command", task.command.iter().map(String::len).sum())?;
    check_labels("requires", &task.terms.requires)
}

fn check_host(host: &NodeInfo) -> Result<(), Excess> {
    SYSTEM.check("the host's system", host.system.len())?;
    ADDRESS.check("relay.address", host.relay.as_ref().map_or(0, |address| address.as_str().len()))?;
    MESSAGE.check("the host's CPU model", host.cpu.as_ref().map_or(0, |cpu| cpu.model.len()))?;
    CONFIG_ENTRIES.check("resources.hypervisors", host.hypervisors.len())?;
    HOST_FACTS.check("the host's IP addresses", host.addresses.len())?;
    HOST_FACTS.check("the host's port errors", host.port_faults.len())?;

    CAPABILITIES.check("the needs that the host meets", host.capabilities.len())?;
    CAPABILITIES.check("the host's shared mounts", host.storage_ids.len())?;
    for path in host.storage_ids.keys() {
        MESSAGE.check("a mount point of the host", path.len())?;
    }

    if let Some(tunnel) = &host.tunnel {
        TUNNEL_HOSTS.check("the faults of the host's tunnel", tunnel.faults.len())?;
    }
    if let Some(report) = &host.services {
        let count = report.departed.len() + report.attached.len() + report.held.len() + report.released.len();
        REPORTED.check("the host's report on services", count)?;
    }
    if let Some(runners) = &host.runners {
        let count = runners.absent.len() + runners.unavailable.len() + runners.unavailable_booted.len();
        EXAMINED_RUNNERS.check("the runners that the host lacks", count)?;
        EXAMINED_RUNNERS.check("the runners of disk images", runners.images.len())?;
    }

    for message in host.port_faults.iter().chain(&host.no_fence) {
        MESSAGE.check("an error message of the host", message.len())?;
    }
    Ok(())
}
