//! Connections from the agent to the console and the ports of a copy, through its sandbox.
//!
//! The agent sends a port, or 0 for the console. The sandbox responds with a line, which is empty or an error.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fs, io};

use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::ChildStdin;
use tokio::sync::broadcast::{self, error::RecvError};

use super::TrialName;
use crate::files::pinned::Pinned;
use crate::guest::exec::{self, GuestStream};
use crate::run_dir::RunDir;

/// The sandbox's socket and the private login key, in the trial's run directory.
pub const SOCKET: &str = "attach.sock";
pub const LOGIN_KEY: &str = "login";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_TAIL_BYTES: usize = 64 << 10;
/// The number of reads by which a viewer of the console may fall behind before it misses some.
const MAX_QUEUED_READS: usize = 1024;

/// Connects to a TCP port of a copy, or to its console if `port` is 0.
///
/// # Errors
/// The copy is not running, or does not accept the connection.
pub async fn attach(run_dir: &RunDir, name: &TrialName, port: u16) -> io::Result<GuestStream> {
    let socket = Pinned::socket(&name.run_path(run_dir), Path::new(SOCKET))?;
    let mut stream = BufReader::new(UnixStream::connect(socket.path()).await?);
    stream.write_u16(port).await?;
    let mut response = String::new();
    stream.read_line(&mut response).await?;
    if response == "\n" { Ok(Box::new(stream)) } else { Err(io::Error::other(response.trim_end())) }
}

/// Returns the private key that a copy accepts, if it takes one.
pub fn login_key(run_dir: &RunDir, name: &TrialName) -> Option<String> {
    fs::read_to_string(name.run_path(run_dir).join(LOGIN_KEY)).ok()
}

/// An output stream of the hypervisor, of which the end is kept.
pub struct Output {
    tail: Mutex<VecDeque<u8>>,
    viewers: broadcast::Sender<Vec<u8>>,
}

impl Output {
    pub fn new() -> Self {
        Self { tail: Mutex::default(), viewers: broadcast::Sender::new(MAX_QUEUED_READS) }
    }

    /// Reads `source` until its end, and passes each part to `on_read`.
    pub async fn record(&self, mut source: impl AsyncRead + Unpin, mut on_read: impl FnMut(&[u8])) {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = source.read(&mut buffer).await {
            on_read(&buffer[..length]);
            let mut tail = self.tail.lock().unwrap_or_else(PoisonError::into_inner);
            tail.extend(&buffer[..length]);
            let excess = tail.len().saturating_sub(MAX_TAIL_BYTES);
            tail.drain(..excess);
            // There may be no viewer.
            _ = self.viewers.send(buffer[..length].to_vec());
        }
    }

    pub fn tail(&self) -> Vec<u8> {
        self.tail.lock().unwrap_or_else(PoisonError::into_inner).iter().copied().collect()
    }
}

/// The sandbox's side of the connections.
pub struct AttachServer {
    pub addresses: Vec<SocketAddr>,
    /// The port of the guest that a client's port 22 stands for.
    pub login_port: Option<u16>,
    pub console: Arc<Output>,
    pub keyboard: tokio::sync::Mutex<ChildStdin>,
}

impl AttachServer {
    /// Serves connections until the listener fails. The runtime must have only one thread.
    pub async fn run(self, listener: UnixListener) {
        let server = Arc::new(self);
        while let Ok((client, _)) = listener.accept().await {
            let server = Arc::clone(&server);
            tokio::spawn(async move { server.serve(client).await });
        }
    }

    async fn serve(&self, mut client: UnixStream) -> io::Result<()> {
        let port = client.read_u16().await?;
        if port == 0 {
            return self.serve_console(client).await;
        }
        match exec::connect(&self.addresses, exec::network_port(port, self.login_port), CONNECT_TIMEOUT).await {
            Ok((mut guest, _)) => {
                client.write_all(b"\n").await?;
                tokio::io::copy_bidirectional(&mut client, &mut guest).await.map(drop)
            }
            Err(error) => client.write_all(format!("{error}\n").as_bytes()).await,
        }
    }

    /// Sends the console's output from the start of its tail.
    async fn serve_console(&self, mut client: UnixStream) -> io::Result<()> {
        let tail = self.console.tail();
        let mut later = self.console.viewers.subscribe();
        client.write_all(&[b"\n", &tail[..]].concat()).await?;
        let (mut keys, mut screen) = client.split();
        let show = async {
            loop {
                match later.recv().await {
                    Ok(output) => screen.write_all(&output).await?,
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return Ok(()),
                }
            }
        };
        let type_keys = async { tokio::io::copy(&mut keys, &mut *self.keyboard.lock().await).await.map(drop) };
        tokio::try_join!(show, type_keys).map(drop)
    }
}
