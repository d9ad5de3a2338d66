//! `blixard vnc`: serves the graphical console of an instance on a local Unix socket.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use blixard_proto::api as proto;
use blixard_sys::error_chain;
use clap::Args;
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::client::connect;
use crate::client::lookup::only_instance;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;

/// Maximum input per message.
const MAX_CHUNK_BYTES: usize = 16 << 10;

#[derive(Args, Debug)]
pub struct VncArgs {
    /// Name of an instance, such as legacy-0, or of a single-instance VM
    name: String,
    /// Path of the socket to create [default: INSTANCE.vnc in the current directory]
    #[arg(long, value_name = "PATH")]
    listen: Option<PathBuf>,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn vnc(args: &VncArgs) -> CliResult {
    let agent = args.options.path();
    let mut client = connect(agent).await.map_err(CliError::Connect)?;
    let instance = only_instance(&mut client, &args.name).await?.name;

    // A viewer could not show why the console is unavailable, so open it once here to report any error.
    drop(open(agent, &instance).await?);

    let path = args.listen.clone().unwrap_or_else(|| format!("./{instance}.vnc").into());
    let failed = |source| CliError::ListenAt { path: path.clone(), source };
    let mut interrupted = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut terminated = signal(SignalKind::terminate()).map_err(failed)?;
    let mut hung_up = signal(SignalKind::hangup()).map_err(failed)?;
    let socket = PrivateSocket::bind(&path).map_err(failed)?;

    let shown = path.display().to_string();
    let _ = args.options.output.print_result(&shown, || serde_json::json!({ "socket": shown }))?;
    eprintln!("Open this socket with a VNC viewer. The console of {instance} is served until you press Ctrl-C.");

    let mut viewers = JoinSet::new();
    loop {
        tokio::select! {
            accepted = socket.listener.accept() => {
                viewers.spawn(serve(accepted.map_err(failed)?.0, agent.to_owned(), instance.clone()));
            }
            Some(Ok(Err(error))) = viewers.join_next() => eprintln!("warning: {}", error_chain(&error)),
            _ = interrupted.recv() => break,
            _ = terminated.recv() => break,
            _ = hung_up.recv() => break,
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// A socket to which only this user can connect, because the console has no password. Dropping it removes its file.
struct PrivateSocket<'a> {
    listener: UnixListener,
    path: &'a Path,
}

impl<'a> PrivateSocket<'a> {
    fn bind(path: &'a Path) -> io::Result<Self> {
        umask(Mode::RWXG | Mode::RWXO);
        Ok(Self { listener: UnixListener::bind(path)?, path })
    }
}

impl Drop for PrivateSocket<'_> {
    fn drop(&mut self) {
        _ = fs::remove_file(self.path);
    }
}

/// Connects to the instance's VNC server. Returns the input and the output half.
async fn open(
    agent: &Path,
    instance: &str,
) -> Result<(mpsc::Sender<proto::AttachRequest>, Streaming<proto::AttachReply>), CliError> {
    let mut client = connect(agent).await.map_err(CliError::Connect)?;
    let (input, requests) = mpsc::channel(16);
    let first = proto::AttachRequest { instance: instance.to_owned(), ..<_>::default() };
    let requests = tokio_stream::once(first).chain(ReceiverStream::new(requests));
    Ok((input, client.attach_display(requests).await.map_err(CliError::Rpc)?.into_inner()))
}

/// Forwards the data of one viewer in both directions, until either side closes.
async fn serve(mut viewer: UnixStream, agent: PathBuf, instance: String) -> Result<(), CliError> {
    let (input, mut output) = open(&agent, &instance).await?;
    let (mut from_viewer, mut to_viewer) = viewer.split();
    let send = async {
        loop {
            let mut data = Vec::with_capacity(MAX_CHUNK_BYTES);
            let is_open = from_viewer.read_buf(&mut data).await.is_ok_and(|bytes| bytes > 0);
            if !is_open || input.send(proto::AttachRequest { data, ..<_>::default() }).await.is_err() {
                return Ok(());
            }
        }
    };
    let receive = async {
        while let Some(reply) = output.message().await.map_err(CliError::Rpc)? {
            if to_viewer.write_all(&reply.data).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = send => ended,
        ended = receive => ended,
    }
}
