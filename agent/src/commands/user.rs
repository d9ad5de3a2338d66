//! `blixard user`.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use blixard_cluster::pki::user::{UserSecrets, password_hash};
use blixard_core::types::{UserName, UserRole};
use blixard_proto::api as proto;
use blixard_sys::duration::age;
use blixard_sys::wall_clock::now;
use clap::{Args, Subcommand};
use serde_json::json;
use tonic::{Code, Status};

use super::events::format_time;
use crate::client::connect;
use crate::error::{CliError, CliResult};
use crate::options::{ReadOptions, WriteOptions};
use crate::output::table::{Cell, Colour, render};
use crate::output::text::current_style;
use crate::values::{duration, one_of};

const MAX_TTL: Duration = Duration::from_secs(3650 * 24 * 3600);

#[derive(Subcommand, Debug)]
pub enum UserCommand {
    /// Add a user and write their identity file
    ///
    /// The file contains a certificate for `blixard --host` and a password for the web UI. The cluster stores only
    /// their hashes. A viewer has read-only access, including the logs of VMs and tasks. An operator can also stop,
    /// move and restart VMs, use their consoles, and drain and reboot hosts. An admin has the same permissions as root.
    #[command(after_long_help = "\
Examples:
  blixard user add oncall --role operator
  blixard user add wall --role viewer --ttl 30d --out /tmp/wall.pem")]
    Add(AddArgs),
    /// List users and their roles
    #[command(after_long_help = "\
Examples:
  blixard user ls")]
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Remove a user and close their web UI and console sessions
    #[command(after_long_help = "\
Examples:
  blixard user rm oncall")]
    #[command(visible_aliases = ["remove", "delete"])]
    Rm {
        /// Name of the user
        name: UserName,
        #[command(flatten)]
        options: WriteOptions,
    },
}

#[derive(Args, Debug)]
pub struct AddArgs {
    /// Name of the user, as shown in events
    name: UserName,
    /// Role of the user
    #[arg(long, value_parser = one_of::<UserRole>(UserRole::ALL.map(UserRole::as_str)))]
    role: UserRole,
    /// Time until the user expires, such as 12h or 90d; at most 3650d
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = ttl)]
    ttl: Duration,
    /// Identity file to create; must not exist [default: NAME.pem]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn run(command: UserCommand) -> CliResult {
    match command {
        UserCommand::Add(args) => add(args).await,
        UserCommand::Ls { options } => list(&options).await,
        UserCommand::Rm { name, options } => {
            let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
            client.remove_user(proto::RemoveUserRequest { name: name.to_string() }).await.map_err(CliError::Rpc)?;
            options.output.print_message(&format!("{name} is removed"))
        }
    }
}

async fn add(AddArgs { name, role, ttl, out, options }: AddArgs) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let status = client.status(proto::StatusRequest::default()).await.map_err(CliError::Rpc)?.into_inner();
    let cluster = status.cluster.unwrap_or_default().authority.parse();
    let cluster = cluster
        .map_err(|_| CliError::Rpc(Status::unavailable("the cluster is still bootstrapping\nhint: try again")))?;
    let UserSecrets { file, password, certificate } =
        UserSecrets::generate(&name, cluster, ttl).map_err(CliError::User)?;

    // Write the file first. Otherwise a failure could leave a user whose secrets nobody has.
    let path = out.unwrap_or_else(|| format!("{name}.pem").into());
    let created = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let written = created.and_then(|mut created| created.write_all(file.as_bytes()).and_then(|()| created.sync_all()));
    written.map_err(|source| CliError::WriteIdentity { path: path.clone(), source })?;

    let expires = now() + ttl.as_secs() * 1000;
    let user = Some(proto::User { name: name.to_string(), role: role.to_string(), expires, vms: Vec::new() });
    let request = proto::AddUserRequest {
        limited_user: None,
        user,
        certificate: certificate.to_string(),
        password: password_hash(&password).to_string(),
    };
    if let Err(refusal) = client.add_user(request).await {
        // After any other error, the user may have been added.
        if matches!(refusal.code(), Code::FailedPrecondition | Code::PermissionDenied | Code::Unimplemented) {
            let _ = fs::remove_file(&path);
        }
        return Err(CliError::Rpc(refusal));
    }
    let file = path.display().to_string();
    let text = format!(
        "{name} is added as {role} and expires at {}. Give {file} only to that user.\n\
         The file is valid on every host with services.blixard.web.enable:\n  \
         command line:  blixard --host HOST --identity {file} status\n  \
         web UI:        https://HOST:7421, with the password in the file",
        format_time(expires)
    );
    options.output.print_result(&text, || json!({ "name": name, "role": role, "expires": expires, "file": file }))
}

async fn list(options: &ReadOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ListUsersRequest { freshness: options.freshness().into() };
    let users = client.list_users(request).await.map_err(CliError::Rpc)?.into_inner().users;
    let style = current_style();
    let row = |user: &proto::User| {
        let left =
            user.expires.checked_sub(style.now).map_or(Cell::new("expired", Colour::Bad), |left| age(left).into());
        vec![user.name.as_str().into(), user.role.as_str().into(), left]
    };
    let table = render(&["USER", "ROLE", "EXPIRES IN"], &users.iter().map(row).collect::<Vec<_>>(), style.coloured);
    let shape = |user: &proto::User| json!({ "name": user.name, "role": user.role, "expires": user.expires });
    options.output.print_result(table.trim_end(), || json!({ "users": users.iter().map(shape).collect::<Vec<_>>() }))
}

fn ttl(text: &str) -> Result<Duration, String> {
    if text.parse::<u64>().is_ok() {
        return Err(format!("add a unit, such as {text}d"));
    }
    Some(duration(text)?)
        .filter(|ttl| !ttl.is_zero() && *ttl <= MAX_TTL)
        .ok_or_else(|| "must be between 1s and 3650d".to_owned())
}
