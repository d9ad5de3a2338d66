//! `blixard user`.

mod removal;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_cluster::pki::user::{UserSecrets, password_hash};
use blixard_daemon::config::Config;
use blixard_model::limits;
use blixard_model::types::{Address, UserName, UserRole, VmName};
use blixard_proto::api as proto;
use blixard_sys::duration::age;
use blixard_sys::wall_clock::now;
use clap::{Args, Subcommand};
use serde_json::json;
use tonic::{Code, Status};

use super::events::format_time;
use crate::client::lookup::read_status;
use crate::client::remote::{HOST_CONFIG, PORT, Remote, hosts_line};
use crate::client::{GlobalOptions, connect};
use crate::error::{CliError, CliResult};
use crate::options::{ReadOptions, WriteOptions};
use crate::output::table::{Cell, Colour, render};
use crate::output::text::current_style;
use crate::output::width;
use crate::output::wrap::fold;
use crate::values::{duration, one_of};

const MAX_TTL: Duration = Duration::from_hours(3650 * 24);

#[derive(Subcommand, Debug)]
pub enum UserCommand {
    /// Add a user and write their identity file
    ///
    /// The file contains the addresses of the hosts, a certificate for the CLI and a password for the web UI. The cluster
    /// stores only hashes of the credentials.
    ///
    /// A viewer has read-only access, including the logs of VMs and tasks. An operator can also stop,
    /// move and restart VMs, use their consoles, and drain and reboot hosts. An admin has the same permissions as root.
    #[command(after_long_help = "\
Examples:
  blixard user add oncall --role operator
  blixard user add ann --role operator --vm web
  blixard user add wall --role viewer --ttl 30d --out /tmp/wall.pem")]
    Add(AddArgs),
    /// List users with their roles, VM limits and creators
    #[command(after_long_help = "\
Examples:
  blixard user ls")]
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Remove a user and close their web UI and console sessions
    ///
    /// The command names the users and join tokens that this user has created. They stay valid until you remove them.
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
    /// Limit a viewer or operator to this VM, which need not exist yet; may be repeated
    #[arg(long = "vm", value_name = "VM")]
    vms: Vec<VmName>,
    /// Time until the user expires, such as 12h or 90d; at most 3650d
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = ttl)]
    ttl: Duration,
    /// Identity file to create; must not exist [default: NAME.pem]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Configuration file of this host, whose user port is listed for all hosts; 7421 if the file cannot be read
    #[arg(long, value_name = "FILE", default_value = HOST_CONFIG)]
    config: PathBuf,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn run(command: UserCommand) -> CliResult {
    match command {
        UserCommand::Add(args) => add(args).await,
        UserCommand::Ls { options } => list(&options).await,
        UserCommand::Rm { name, options } => removal::remove(&name, &options).await,
    }
}

async fn add(AddArgs { name, role, vms, ttl, out, config, options }: AddArgs) -> CliResult {
    let vms = vm_limit(role, &vms)?;
    let is_limited = !vms.is_empty();

    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let status = read_status(&mut client, proto::Freshness::Linearizable).await?;
    let cluster = status.cluster.unwrap_or_default().authority.parse();
    let cluster = cluster
        .map_err(|_| CliError::Rpc(Status::unavailable("the cluster is still bootstrapping\nhint: try again")))?;
    let UserSecrets { file, password, certificate } =
        UserSecrets::generate(&name, cluster, ttl).map_err(CliError::User)?;
    let reached = GlobalOptions::remote_for(options.path()).and_then(Remote::address);
    let port = user_port(reached.as_ref(), &config);
    let file = hosts_line::insert(&file, reached.as_ref(), &status.nodes, port);

    // Write the file first. Otherwise a failure could leave a user whose secrets nobody has.
    let path = out.unwrap_or_else(|| format!("{name}.pem").into());
    let created = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let written = created.and_then(|mut created| created.write_all(file.as_bytes()).and_then(|()| created.sync_all()));
    written.map_err(|source| CliError::WriteIdentity { path: path.clone(), source })?;

    let expires = now() + ttl.as_secs() * 1000;
    let user = proto::User {
        name: name.to_string(),
        role: role.to_string(),
        expires,
        vms: vms.clone(),
        creator: String::new(),
    };
    let mut request = proto::AddUserRequest {
        user: None,
        limited_user: None,
        certificate: certificate.to_string(),
        password: password_hash(&password).to_string(),
    };
    // The API takes a user with a limit in a field of its own.
    if is_limited {
        request.limited_user = Some(user);
    } else {
        request.user = Some(user);
    }

    if let Err(refusal) = client.add_user(request).await {
        // After any other error, the user may have been added, so the file with their secrets is kept.
        if matches!(refusal.code(), Code::InvalidArgument | Code::FailedPrecondition | Code::PermissionDenied) {
            let _ = fs::remove_file(&path);
        }
        return Err(CliError::Rpc(refusal));
    }

    let file = path.display().to_string();
    let limit = if is_limited { format!(" of {}", vms.join(", ")) } else { String::new() };
    let text = format!(
        "{name} is added as {role}{limit} and expires at {}. Give {file} only to that user.\n\
         The file is valid on every host with services.blixard.web.enable:\n  \
         command line:  blixard --identity {file} status\n  \
         web UI:        https://HOST:{port}, with the password in the file",
        format_time(expires)
    );
    options.output.print_result(
        &fold(&text, width::stdout()),
        || json!({ "name": name, "role": role, "vms": vms, "expires": expires, "file": file }),
    )
}

/// Returns the sorted names of the VMs to which a new user is limited.
fn vm_limit(role: UserRole, vms: &[VmName]) -> Result<Vec<String>, CliError> {
    let vms: BTreeSet<_> = vms.iter().map(ToString::to_string).collect();
    if role == UserRole::Admin && !vms.is_empty() {
        return Err(CliError::LimitedAdmin);
    }
    if vms.len() > limits::USER_VMS.max {
        return Err(CliError::TooManyVms { max: limits::USER_VMS.max });
    }
    Ok(vms.into_iter().collect())
}

/// Returns the user port of the host that this command has reached. The status does not have those of other hosts.
fn user_port(reached: Option<&Address>, config: &Path) -> u16 {
    let known = match reached {
        Some(address) => address.as_str().rsplit_once(':').and_then(|(_, port)| port.parse().ok()),
        None => Config::load(config).ok().and_then(|config| Some(config.web?.listen.get_ref().port())),
    };
    known.unwrap_or(PORT)
}

async fn list(options: &ReadOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ListUsersRequest { freshness: options.freshness().into() };
    let users = client.list_users(request).await.map_err(CliError::Rpc)?.into_inner().users;
    let style = current_style();
    let row = |user: &proto::User| {
        let left =
            user.expires.checked_sub(style.now).map_or(Cell::new("expired", Colour::Bad), |left| age(left).into());
        let vms = if user.vms.is_empty() { "all".to_owned() } else { user.vms.join(", ") };
        let creator = if user.creator.is_empty() { "-" } else { &user.creator };
        vec![user.name.as_str().into(), user.role.as_str().into(), left, vms.into(), creator.into()]
    };
    let rows: Vec<_> = users.iter().map(row).collect();
    let table = render(&["USER", "ROLE", "EXPIRES IN", "VMS", "CREATED BY"], &rows, style.coloured);
    let shape = |user: &proto::User| {
        let creator = Some(&user.creator).filter(|creator| !creator.is_empty());
        json!({ "name": user.name, "role": user.role, "vms": user.vms, "expires": user.expires, "creator": creator })
    };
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
