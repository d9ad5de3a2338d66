//! Checks a TCP port that QEMU's user networking forwards to a guest.
//!
//! QEMU accepts every connection itself, and only then connects to the guest. If the guest refuses, QEMU closes the
//! connection. If the guest's network is not up, QEMU ignores the connection, even its end, for more than a minute.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// How long a guest's kernel may take to refuse a connection.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns whether the peer is on this host, and so is not the guest itself.
pub fn ends_on_this_host(stream: &TcpStream) -> bool {
    match (stream.local_addr(), stream.peer_addr()) {
        (Ok(own), Ok(peer)) => peer.ip().is_loopback() || peer.ip() == own.ip(),
        _ => false,
    }
}

/// Returns once a service in the guest has shown that it has the connection, without sending it any data.
///
/// # Errors
/// The guest has refused the connection, or has not reacted within `timeout`.
pub async fn confirm(mut stream: TcpStream, timeout: Duration) -> io::Result<()> {
    let address = stream.peer_addr()?;
    if await_greeting(&mut stream).await? {
        return Ok(());
    }

    // A service that waits for a request closes a connection on which none can come.
    stream.shutdown().await?;
    if tokio::time::timeout(timeout, stream.read(&mut [0])).await.is_err() {
        return Err(io::Error::new(io::ErrorKind::TimedOut, "only QEMU has accepted the connection"));
    }

    // That may also have been the late refusal of a guest whose network has just come up. It refuses the next one at once.
    await_greeting(&mut TcpStream::connect(address).await?).await.map(drop)
}

/// Waits for as long as a refusal takes. Returns whether the service has sent something.
async fn await_greeting(stream: &mut TcpStream) -> io::Result<bool> {
    match tokio::time::timeout(REFUSAL_TIMEOUT, stream.read(&mut [0])).await {
        Ok(Ok(1..)) => Ok(true),
        Ok(_) => Err(io::Error::new(io::ErrorKind::ConnectionRefused, "the guest has refused the connection")),
        Err(_) => Ok(false),
    }
}
