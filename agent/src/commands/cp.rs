//! `blixard cp`: runs tar or scp over the tunnel of `blixard ssh`.

mod download;
mod extract;
mod selection;
mod upload;

use std::process::ExitCode;

use blixard_model::types::{InstanceId, VmName};
use blixard_model::untrusted::escape;
use blixard_proto::api as proto;
use blixard_sys::error_chain;
use clap::Args;
use download::Download;
use extract::ExtractError;
use selection::{NO_TAR, Selection};
use upload::{Origin, Upload};

use super::ssh::session::SshSession;
use super::trial::{self, SourceArgs};
use crate::client::lookup::{only_instance, read_status};
use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::Socket;

#[derive(Args, Debug)]
pub struct CpArgs {
    /// File to copy: a local path, or `[USER@]INSTANCE:PATH`
    source: String,
    /// File or directory to copy to: a local path, or `[USER@]INSTANCE:PATH`
    destination: String,
    /// Copy directories too, and keep owners, modes, times and links; owners, and an upload of any of these, need root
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

/// How the files travel. Those with arguments for scp use it if a side has no tar.
pub struct Transfer<'a>(Method<'a>);

enum Method<'a> {
    Scp(Vec<String>),
    Download(Download, Vec<String>),
    Upload(Upload, Vec<String>),
    /// From a test copy to the guest of this session.
    PutBack(Upload, SshSession<'a>),
}

impl Transfer<'_> {
    /// `session` is the login to the source, or to the destination if the source is local.
    pub async fn run(&self, session: &SshSession<'_>, client: Client) -> CliResult {
        let (status, scp_arguments) = match &self.0 {
            Method::Scp(arguments) => return session.run(client, "scp", arguments).await,
            Method::Download(download, arguments) => (download.run(session, client.clone()).await?, Some(arguments)),
            Method::Upload(upload, arguments) => {
                (upload.run(Origin::Local, session, client.clone()).await?, Some(arguments))
            }
            Method::PutBack(upload, to) => (upload.run(Origin::Guest(session), to, client.clone()).await?, None),
        };
        if status != ExitCode::from(NO_TAR) {
            return Ok(status);
        }

        let Some(arguments) = scp_arguments else {
            return Err(CliError::Aborted(
                "the guest has no tar\nhint: copy the files to this machine first".to_owned(),
            ));
        };
        eprintln!("warning: without tar, the files lose their owners, times and links");
        session.run(client, "scp", arguments).await
    }
}

pub async fn cp(args: &CpArgs) -> CliResult {
    let CpArgs { source, destination, port, stored, socket, .. } = args;
    let mut client = connect(&socket.socket).await.map_err(CliError::Connect)?;
    let instances = read_status(&mut client, proto::Freshness::Stale).await?.instances;

    // A local file name may contain a colon, so only the name of an existing VM makes a path remote.
    let guest_source = GuestPath::parse(source).filter(|path| path.exists_in(&instances));
    let guest_destination = GuestPath::parse(destination).filter(|path| path.exists_in(&instances));
    let guest = match (guest_source, guest_destination) {
        (Some(_), Some(_)) if !stored.is_stored() => {
            return Err(CliError::CopySides { why: "both paths are in a VM, which needs --backup or --snapshot" });
        }
        (None, Some(_)) if stored.is_stored() => {
            return Err(CliError::CopySides { why: "a backup or snapshot can only be the source" });
        }
        (Some(guest), _) | (None, Some(guest)) => guest,
        (None, None) => return Err(no_guest_error(source, destination)),
    };
    let instance = only_instance(&mut client, guest.name).await?.name;
    let session = SshSession { socket: &socket.socket, user: guest.user, instance: &instance, port: *port, copy: None };

    let recipient;
    let method = if let Some((from, to)) = guest_source.zip(guest_destination) {
        recipient = only_instance(&mut client, to.name).await?.name;
        let source = Selection::in_guest(from.path).ok_or(CliError::CopySides { why: "the source has no name" })?;
        let upload = Upload { source, destination: to.path.to_owned(), is_recursive: args.recursive };
        Method::PutBack(upload, SshSession { user: to.user, instance: &recipient, ..session })
    } else {
        local_method(args, guest_source, guest_destination, &instance)
    };

    let transfer = Transfer(method);
    if stored.is_stored() {
        return trial::copy_files(stored, &session, &transfer).await;
    }
    transfer.run(&session, client).await
}

/// Returns the method for a copy between this machine and `instance`, which has either the source or the destination.
fn local_method(
    args: &CpArgs,
    guest_source: Option<GuestPath<'_>>,
    guest_destination: Option<GuestPath<'_>>,
    instance: &str,
) -> Method<'static> {
    // With SFTP, the guest's shell does not interpret the path. OpenSSH before 9.0 defaults to the older protocol.
    let mut arguments = vec!["-s".to_owned()];
    if args.recursive {
        arguments.push("-r".to_owned());
    }
    arguments.push("--".to_owned());
    arguments.push(scp_operand(&args.source, guest_source, instance));
    arguments.push(scp_operand(&args.destination, guest_destination, instance));
    if !args.recursive {
        return Method::Scp(arguments);
    }

    if let Some(download) = guest_source.and_then(|from| Download::new(from.path, args.destination.as_ref())) {
        return Method::Download(download, arguments);
    }
    // The ids of a user's own files mean nothing in the guest, where tar would give existing files away.
    if guest_destination.is_some() && !rustix::process::geteuid().is_root() {
        return Method::Scp(arguments);
    }
    if let Some(to) = guest_destination.filter(|to| Selection::in_guest(to.path).is_some() || to.path == "/")
        && let Some(source) = Selection::local(&args.source)
    {
        return Method::Upload(Upload { source, destination: to.path.to_owned(), is_recursive: true }, arguments);
    }
    eprintln!("warning: with these paths, the files lose their owners, times and links");
    Method::Scp(arguments)
}

fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        eprintln!("warning: {}", escape(warning));
    }
}

fn aborted(error: &ExtractError) -> CliError {
    CliError::Aborted(error_chain(error))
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
