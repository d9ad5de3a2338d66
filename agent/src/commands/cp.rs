//! `blixard cp`: runs scp over the tunnel of `blixard ssh`, or tar for a directory in a backup.

pub mod download;
mod extract;

use blixard_model::types::{InstanceId, VmName};
use blixard_proto::api as proto;
use clap::Args;
use download::Download;

use super::ssh::session::SshSession;
use super::trial::{self, SourceArgs};
use crate::client::connect;
use crate::client::lookup::{only_instance, read_status};
use crate::error::{CliError, CliResult};
use crate::options::Socket;

#[derive(Args, Debug)]
pub struct CpArgs {
    /// File to copy: a local path, or `[USER@]INSTANCE:PATH`
    source: String,
    /// File or directory to copy to: a local path, or `[USER@]INSTANCE:PATH`
    destination: String,
    /// Copy directories recursively; from a backup or snapshot, also their owners, modes, times and links
    #[arg(long, short)]
    recursive: bool,
    /// Port of the guest's SSH server
    #[arg(long, short = 'P', default_value_t = 22)]
    port: u16,
    #[command(flatten)]
    stored: SourceArgs,
    #[command(flatten)]
    socket: Socket,
}

/// An argument of the form `[USER@]NAME:PATH`.
#[derive(Clone, Copy)]
struct GuestPath<'a> {
    user: &'a str,
    name: &'a str,
    path: &'a str,
}

impl<'a> GuestPath<'a> {
    fn parse(argument: &'a str) -> Option<Self> {
        let (login, path) = argument.split_once(':').filter(|(login, _)| !login.contains('/'))?;
        let (user, name) = login.rsplit_once('@').unwrap_or(("root", login));
        let is_name = name.parse::<VmName>().is_ok() || name.parse::<InstanceId>().is_ok();
        is_name.then_some(Self { user, name, path })
    }

    /// Returns whether the path names one of `instances`, or its VM.
    fn exists_in(&self, instances: &[proto::Instance]) -> bool {
        instances.iter().any(|instance| instance.vm == self.name || instance.name == self.name)
    }
}

pub async fn cp(args: &CpArgs) -> CliResult {
    let CpArgs { source, destination, recursive, port, stored, socket } = args;
    let mut client = connect(&socket.socket).await.map_err(CliError::Connect)?;
    let instances = read_status(&mut client, proto::Freshness::Stale).await?.instances;

    // A local file name may contain a colon, so only the name of an existing VM makes a path remote.
    let guest_source = GuestPath::parse(source).filter(|path| path.exists_in(&instances));
    let guest_destination = GuestPath::parse(destination).filter(|path| path.exists_in(&instances));
    let guest = match (guest_source, guest_destination) {
        (Some(guest), None) | (None, Some(guest)) => guest,
        (Some(_), Some(_)) => return Err(CliError::CopySides { why: "both paths are in a VM" }),
        (None, None) => return Err(no_guest_error(source, destination)),
    };
    if stored.is_stored() && guest_source.is_none() {
        return Err(CliError::CopySides { why: "a backup or snapshot can only be the source" });
    }
    let instance = only_instance(&mut client, guest.name).await?.name;

    // With SFTP, the guest's shell does not interpret the path. OpenSSH before 9.0 defaults to the older protocol.
    let mut arguments = vec!["-s".to_owned()];
    if *recursive {
        arguments.push("-r".to_owned());
    }
    arguments.push("--".to_owned());
    arguments.push(scp_operand(source, guest_source, &instance));
    arguments.push(scp_operand(destination, guest_destination, &instance));

    let session = SshSession { socket: &socket.socket, user: guest.user, instance: &instance, port: *port, copy: None };
    if stored.is_stored() {
        let download = if *recursive { Download::new(guest.path, destination.as_ref()) } else { None };
        if *recursive && download.is_none() {
            eprintln!("warning: with these paths, the files lose their owners, times and links");
        }
        return trial::copy_files(stored, &session, &arguments, download.as_ref()).await;
    }
    session.run(client, "scp", &arguments).await
}

/// Returns the error for two paths of which neither is in an existing VM.
fn no_guest_error(source: &str, destination: &str) -> CliError {
    match GuestPath::parse(destination).or_else(|| GuestPath::parse(source)) {
        Some(unknown) => CliError::UnknownVm { name: unknown.name.to_owned() },
        None => CliError::CopySides { why: "neither path is in a VM" },
    }
}

/// Returns `argument` in the syntax of scp. `guest` is its parsed form, if the path is in `instance`.
fn scp_operand(argument: &str, guest: Option<GuestPath<'_>>, instance: &str) -> String {
    match guest {
        Some(GuestPath { user, path, .. }) => format!("{user}@{instance}:{path}"),
        None if argument.starts_with('/') || argument.is_empty() => argument.to_owned(),
        // Without the prefix, scp would take the text before a colon for a host.
        None => format!("./{argument}"),
    }
}
