//! `blixard cp`: runs scp over the tunnel of `blixard ssh`.

use blixard_model::types::{InstanceId, VmName};
use blixard_proto::api as proto;
use clap::Args;

use super::ssh::session::Session;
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
    /// Copy directories recursively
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
}

pub async fn cp(args: &CpArgs) -> CliResult {
    let CpArgs { source, destination, recursive, port, stored, socket } = args;
    let mut client = connect(&socket.socket).await.map_err(CliError::Connect)?;
    let instances = read_status(&mut client, proto::Freshness::Stale).await?.instances;
    // A local file name may contain a colon, so only the name of an existing VM makes a path remote.
    let exists = |guest: &GuestPath<'_>| instances.iter().any(|one| one.vm == guest.name || one.name == guest.name);
    let parsed = [GuestPath::parse(source), GuestPath::parse(destination)];
    let sides = parsed.map(|side| side.filter(exists));
    let guest = match (sides, parsed) {
        ([Some(guest), None] | [None, Some(guest)], _) => guest,
        ([Some(_), Some(_)], _) => return Err(CliError::CopySides { why: "both paths are in a VM" }),
        (_, [_, Some(unknown)] | [Some(unknown), _]) => {
            return Err(CliError::UnknownVm { name: unknown.name.to_owned() });
        }
        (_, [None, None]) => return Err(CliError::CopySides { why: "neither path is in a VM" }),
    };
    if stored.is_stored() && sides[0].is_none() {
        return Err(CliError::CopySides { why: "a backup or snapshot can only be the source" });
    }
    let instance = only_instance(&mut client, guest.name).await?.name;
    let operand = |side: Option<GuestPath<'_>>, argument: &str| match side {
        Some(GuestPath { user, path, .. }) => format!("{user}@{instance}:{path}"),
        None if argument.starts_with('/') || argument.is_empty() => argument.to_owned(),
        // Otherwise scp would take the text before a colon for a host.
        None => format!("./{argument}"),
    };
    // With SFTP, the guest's shell does not interpret the path. OpenSSH before 9.0 defaults to the older protocol.
    let mut arguments = vec!["-s".to_owned()];
    arguments.extend(recursive.then(|| "-r".to_owned()));
    arguments.extend(["--".to_owned(), operand(sides[0], source), operand(sides[1], destination)]);
    let session = Session { socket: &socket.socket, user: guest.user, instance: &instance, port: *port, copy: None };
    if stored.is_stored() {
        return trial::copy_files(stored, &session, &arguments).await;
    }
    session.run(client, "scp", &arguments).await
}
