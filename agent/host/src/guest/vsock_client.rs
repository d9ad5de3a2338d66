//! Connects to a guest over [vsock](crate::guest::vsock).

use std::io;
use std::path::Path;
use std::time::Duration;

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::files::pinned::Pinned;
use crate::guest::exec::GuestStream;
use crate::guest::vsock::{VsockEndpoint, endpoint};
use crate::runner::Runner;

/// Timeout for a vsock connection. It is short because the caller then falls back to the network.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum length of the hypervisor's response line.
const MAX_RESPONSE_BYTES: usize = 32;

/// Connects to a port of the guest that `runner` started in `work_dir`. Returns `None` if that fails.
pub async fn connect(runner: &Runner, work_dir: &Path, port: u16) -> Option<GuestStream> {
    let vsock = endpoint(runner, work_dir)?;
    let connected = async {
        match vsock {
            VsockEndpoint::Kernel(guest) => {
                let dialled = tokio::task::spawn_blocking(move || connect_kernel(&SockAddr::vsock(guest, port.into())));
                dialled.await.expect("connecting does not panic")
            }
            VsockEndpoint::Socket(path) => connect_unix(&path, port).await,
        }
    };
    let connected =
        tokio::time::timeout(CONNECT_TIMEOUT, connected).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let connected = connected.inspect_err(|error| tracing::info!(%error, port, "cannot connect to guest over vsock"));
    Some(Box::new(connected.ok()?))
}

fn connect_kernel(guest: &SockAddr) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::VSOCK, Type::STREAM, None)?;
    socket.connect_timeout(guest, CONNECT_TIMEOUT)?;
    socket.set_nonblocking(true)?;
    // Connected stream sockets are read and written the same way in every address family.
    UnixStream::from_std(socket.into())
}

/// Connects through a hypervisor's Unix socket: sends `CONNECT`, and reads the response sent once the guest accepts.
async fn connect_unix(socket: &Path, port: u16) -> io::Result<UnixStream> {
    let socket = Pinned::socket(Path::new("."), socket)?;
    let mut stream = UnixStream::connect(socket.path()).await?;
    stream.write_all(format!("CONNECT {port}\n").as_bytes()).await?;
    let mut response = Vec::new();
    // Read byte by byte, because everything after the line comes from the guest.
    while response.last() != Some(&b'\n') && response.len() < MAX_RESPONSE_BYTES {
        response.push(stream.read_u8().await?);
    }
    if response.starts_with(b"OK ") { Ok(stream) } else { Err(io::ErrorKind::ConnectionRefused.into()) }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn the_connect_handshake_sends_the_port_and_checks_the_response() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("vsock");
        let listener = UnixListener::bind(&socket).unwrap();
        let hypervisor = tokio::spawn(async move {
            let mut requests = Vec::new();
            for response in ["OK 1073741824\nSSH-2.0", "no\n"] {
                let (stream, _) = listener.accept().await.unwrap();
                let mut stream = BufReader::new(stream);
                let mut line = String::new();
                stream.read_line(&mut line).await.unwrap();
                stream.write_all(response.as_bytes()).await.unwrap();
                requests.push(line);
            }
            requests
        });
        let mut greeting = String::new();
        connect_unix(&socket, 22).await.unwrap().read_to_string(&mut greeting).await.unwrap();
        assert_eq!(greeting, "SSH-2.0");
        assert_eq!(connect_unix(&socket, 23).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(hypervisor.await.unwrap(), ["CONNECT 22\n", "CONNECT 23\n"]);
    }
}
