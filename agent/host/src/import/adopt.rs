//! Adopts a VM from microvm.nix's host module on the same host.

pub mod declaration;
pub mod record;
pub mod source;
pub mod stage;
pub mod unit;

use std::io;
use std::path::PathBuf;

use blixard_model::types::{MAX_VM_NAME, VmName};

use super::ImportSourceError;
use crate::account::AccountError;
use crate::volumes::VolumesError;

/// Why a VM was not adopted. It keeps running as before, unless the error says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    #[error(
        "no microvm.nix VM found in {0}\nhint: check that the VM is on this host, or specify its directory with --from"
    )]
    NoVm(PathBuf),
    #[error("cannot read {path}\nhint: check that you are running as root")]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "cannot adopt {name}: a VM name in the cluster has at most {MAX_VM_NAME} lowercase letters, digits and inner hyphens\n\
         hint: rename it with `blixard vm adopt {name} --name {suggestion}`"
    )]
    Name { name: String, suggestion: String },
    #[error("cannot open the image that {link:?} points to")]
    MissingImage { link: PathBuf, source: io::Error },
    #[error(
        "cannot adopt the image {0:?}: the symbolic link and its target have different owners\n\
         hint: if the target is the VM's image, give the link to root with `chown -h root`"
    )]
    ForeignLink(PathBuf),
    #[error("cannot run systemctl")]
    Systemctl(#[source] io::Error),
    #[error("cannot {subcommand} {unit}\nhint: see `journalctl -u {unit}`")]
    Unit { unit: String, subcommand: &'static str },
    #[error(
        "cannot convert {0}: it is not a writable directory share of the VM\n\
         hint: the plan lists those; omit --yes and --convert-share to print it"
    )]
    NoShare(String),
    #[error("cannot copy {name}")]
    Copy { name: String, source: ImportSourceError },
    #[error("{0} was started during the copy\nhint: disable whatever starts it, and run the command again")]
    Restarted(String),
    #[error("the copies were removed before they became volumes\nhint: run the command again")]
    StagingLost,
    #[error(
        "cannot access {path}, which records the adoption\nhint: check the disk; if the VM is not in the cluster, delete the file"
    )]
    Record { path: PathBuf, source: io::Error },
    #[error("{name} has already been adopted as {vm}\nhint: run `blixard vm adopt {name} --undo` first")]
    AdoptedAs { name: String, vm: VmName },
    #[error("{0} has not been adopted on this host\nhint: use its name under microvm.nix")]
    NotAdopted(String),
    #[error(
        "cannot undo the adoption: {0} is declared in the cluster\n\
         hint: remove it from services.blixard.vms and switch all hosts; if it is the last VM, set `vms = {{ }}`. Remove a \
         VM of `blixard vm create` with `blixard vm rm {0}`"
    )]
    StillDeclared(VmName),
    #[error(
        "cannot undo the adoption: the cluster has not confirmed that {0} has stopped\n\
         hint: wait until `blixard status` no longer lists it"
    )]
    StillStopping(VmName),
    #[error(
        "cannot undo the adoption: without a quorum, {0} may be running on another host\nhint: see `blixard status`"
    )]
    NoQuorum(VmName),
    #[error(transparent)]
    Account(AccountError),
    #[error(transparent)]
    Volumes(VolumesError),
    #[error(
        "timed out after one minute waiting for this host's agent to report the volumes to the cluster\n\
         hint: see `journalctl -u blixard`, and run the command again before you switch, because the copies \
         become outdated"
    )]
    NotReported,
}

#[cfg(test)]
mod tests;
