//! A connection to a guest that needs no network: see [`gate::vsock`](crate::guest::vsock).

use std::io;
use std::path::Path;
use std::time::Duration;

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::guest::exec::Way;
use crate::guest::vsock::{Vsock, of};

/// The longest wait for a guest. The network has to be tried after it.
const PATIENCE: Duration = Duration::from_millis(300);
/// The longest line with which a hypervisor answers.
const MAX_ANSWER: usize = 32;

/// A port of the guest that a runner has started in this directory; nothing if it doesn't answer there.
pub async fn connect(runner: &Path, work_dir: &Path, port: u16) -> Option<Way> {
    let vsock = of(runner, work_dir)?;
    let connected = async {
        match vsock {
            Vsock::Kernel(guest) => {
                let dialled = tokio::task::spawn_blocking(move || dial(&SockAddr::vsock(guest, port.into())));
                dialled.await.expect("a connection doesn't panic")
            }
            Vsock::Socket(path) => ask(&path, port).await,
        }
    };
    let connected =
        tokio::time::timeout(PATIENCE, connected).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    let connected = connected.inspect_err(|error| tracing::info!(%error, port, "a guest isn't reached over vsock"));
    Some(Box::new(connected.ok()?))
}

fn dial(guest: &SockAddr) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::VSOCK, Type::STREAM, None)?;
    socket.connect_timeout(guest, PATIENCE)?;
    socket.set_nonblocking(true)?;
    // Connected streams are read and written alike, whatever their family.
    UnixStream::from_std(socket.into())
}

/// Asks a hypervisor for a port: it takes a line, and answers with a line once the guest has taken the connection.
async fn ask(socket: &Path, port: u16) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(format!("CONNECT {port}\n").as_bytes()).await?;
    let mut answer = Vec::new();
    // Byte by byte: all behind the line is the guest's.
    while answer.last() != Some(&b'\n') && answer.len() < MAX_ANSWER {
        answer.push(stream.read_u8().await?);
    }
    if answer.starts_with(b"OK ") { Ok(stream) } else { Err(io::ErrorKind::ConnectionRefused.into()) }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn a_hypervisor_is_asked_for_the_port() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("vsock");
        let listener = UnixListener::bind(&socket).unwrap();
        let hypervisor = tokio::spawn(async move {
            let mut asked = Vec::new();
            for answer in ["OK 1073741824\nSSH-2.0", "no\n"] {
                let (stream, _) = listener.accept().await.unwrap();
                let (mut stream, mut line) = (BufReader::new(stream), String::new());
                stream.read_line(&mut line).await.unwrap();
                stream.write_all(answer.as_bytes()).await.unwrap();
                asked.push(line);
            }
            asked
        });
        let mut greeting = String::new();
        ask(&socket, 22).await.unwrap().read_to_string(&mut greeting).await.unwrap();
        assert_eq!(greeting, "SSH-2.0");
        assert_eq!(ask(&socket, 23).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        assert_eq!(hypervisor.await.unwrap(), ["CONNECT 22\n", "CONNECT 23\n"]);
    }
}
