//! `blixard ssh`, and the proxy that tunnels its connection through the cluster to the VM's host.

pub mod session;

use std::io::{self, Write as _};
use std::process::ExitCode;

use blixard_proto::api as proto;
use clap::Args;
use session::SshSession;

use super::console::{StreamTarget, open, read_keys};
use crate::client::connect;
use crate::client::lookup::only_instance;
use crate::error::{CliError, CliResult};
use crate::options::Socket;

#[derive(Args, Debug)]
pub struct SshArgs {
    /// Name of an instance, such as web-0, or of a single-instance VM; use USER@web-0 for a user other than root
    name: String,
    /// Port of the guest's SSH server
    #[arg(long, short, default_value_t = 22)]
    port: u16,
    #[command(flatten)]
    socket: Socket,
    /// Command to run in the guest instead of a login shell; as with ssh, the guest's shell interprets it
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

#[derive(Args, Debug)]
pub struct ProxyArgs {
    instance: String,
    port: u16,
    /// Host and job of the test copy to connect to, instead of the instance
    #[arg(long, num_args = 2, value_names = ["HOST", "JOB"])]
    copy: Vec<String>,
    #[command(flatten)]
    socket: Socket,
}

/// Runs ssh with [`proxy`] as its `ProxyCommand`.
pub async fn ssh(args: &SshArgs) -> CliResult {
    let SshArgs { name, port, socket, command } = args;
    let (user, name) = name.rsplit_once('@').unwrap_or(("root", name));
    let mut client = connect(&socket.socket).await.map_err(CliError::Connect)?;
    let instance = only_instance(&mut client, name).await?.name;
    let mut arguments = ["-l", user, "--", &instance].map(str::to_owned).to_vec();
    arguments.extend_from_slice(command);
    SshSession { socket: &socket.socket, user, instance: &instance, port: *port, copy: None }
        .run(client, "ssh", &arguments)
        .await
}

/// Connects standard input and output to a TCP port of a guest.
pub async fn proxy(args: &ProxyArgs) -> CliResult {
    let mut client = connect(&args.socket.socket).await.map_err(CliError::Connect)?;
    let job = args.copy.first_chunk().map(|[host, id]| proto::VolumeJobRef {
        host: host.clone(),
        id: id.clone(),
        wait_ms: 0,
    });
    let guest = job.as_ref().map_or(StreamTarget::Instance(&args.instance), StreamTarget::Copy);
    let (input, mut output) = open(&mut client, guest, args.port).await.map_err(CliError::Rpc)?;
    let mut keys = read_keys();
    tokio::spawn(async move {
        while let Some(data) = keys.recv().await {
            if input.send(data).await.is_err() {
                return;
            }
        }
    });
    while let Some(proto::AttachReply { data }) = output.message().await.map_err(CliError::Rpc)? {
        let mut out = io::stdout().lock();
        out.write_all(&data).and_then(|()| out.flush()).map_err(CliError::Print)?;
    }
    Ok(ExitCode::SUCCESS)
}
