//! The fence's socket. A connection carries one request packet and one reply packet, between root processes.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use blixard_model::fence::{FenceReply, FenceRequest};
use blixard_model::format::DecodeError;
use blixard_model::types::BootTime;
use blixard_sys::ignore_missing;
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout, socket_peercred};
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType, accept_with, bind, connect, listen,
    recv, send, socket_with,
};
use rustix::process::{Pid, Uid, geteuid};

/// Maximum number of concurrent clients. Further clients wait in the backlog.
pub const MAX_CLIENTS: usize = 32;
const BACKLOG: i32 = 128;
/// Timeout for a client to send its request.
const REQUEST_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the fence's reply. A slower fence is hung, and is killed for that.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REQUEST_BYTES: usize = 4096;
const MAX_REPLY_BYTES: usize = 256 * 1024;

/// An error from a call to the fence.
#[derive(Debug, thiserror::Error)]
pub enum FenceClientError {
    #[error(
        "cannot connect to this host's fence at {}\nhint: check that blixard-fence.service is running",
        path.display()
    )]
    Connect { path: PathBuf, source: io::Error },
    #[error("no response from this host's fence\nhint: see `journalctl -u blixard-fence`")]
    NoResponse { source: io::Error },
    #[error("cannot decode the fence's response (version mismatch)\nhint: drain this host and reboot it")]
    Decode { source: DecodeError },
}

/// Sends a request to this host's fence and waits for the reply: at most two seconds, except for `Request::End`.
///
/// # Errors
/// Fails if the fence is absent, does not reply, or sends an undecodable reply. Nothing may be started then.
pub fn send_request(path: &Path, request: &FenceRequest) -> Result<FenceReply, FenceClientError> {
    let unreachable = |source: Errno| FenceClientError::Connect { path: path.to_owned(), source: source.into() };
    let no_response = |source: Errno| FenceClientError::NoResponse { source: source.into() };
    let packet = postcard::to_vec(request).expect("a fence request is always serializable");
    let socket = socket(SocketFlags::CLOEXEC).map_err(unreachable)?;
    set_socket_timeout(&socket, Timeout::Send, Some(RESPONSE_TIMEOUT)).map_err(unreachable)?;
    let timeout = (*request != FenceRequest::End).then_some(RESPONSE_TIMEOUT);
    set_socket_timeout(&socket, Timeout::Recv, timeout).map_err(unreachable)?;
    connect(&socket, &SocketAddrUnix::new(path).map_err(unreachable)?).map_err(unreachable)?;
    send(&socket, &packet, SendFlags::NOSIGNAL).map_err(no_response)?;
    // Zeroing the buffer would keep all of it resident, once for each thread that has called.
    let mut packet = Vec::with_capacity(MAX_REPLY_BYTES);
    loop {
        match recv(&socket, spare_capacity(&mut packet), RecvFlags::empty()) {
            Ok((_, 0)) => return Err(no_response(Errno::CONNRESET)),
            Ok(_) => break,
            Err(Errno::INTR) => {}
            Err(error) => return Err(no_response(error)),
        }
    }
    postcard::from_bytes(&packet).map_err(|source| FenceClientError::Decode { source })
}

/// The fence's listening socket.
#[derive(Debug)]
pub struct Listener {
    socket: OwnedFd,
    /// The only user whose processes may connect.
    owner: Uid,
}

impl Listener {
    /// Binds the socket, replacing one left by a previous fence.
    pub fn bind(path: &Path) -> io::Result<Self> {
        let socket = socket(SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?;
        ignore_missing(fs::remove_file(path))?;
        bind(&socket, &SocketAddrUnix::new(path)?)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        listen(&socket, BACKLOG)?;
        Ok(Self { socket, owner: geteuid() })
    }

    /// Accepts pending connections, up to `MAX_CLIENTS`.
    pub fn accept(&self, clients: &mut Vec<FenceCaller>, now: BootTime) {
        while clients.len() < MAX_CLIENTS
            && let Ok(socket) = accept_with(&self.socket, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)
        {
            if let Ok(peer) = socket_peercred(&socket)
                && peer.uid == self.owner
            {
                clients.push(FenceCaller { socket, pid: peer.pid, deadline: now.after(REQUEST_READ_TIMEOUT) });
            }
        }
    }
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// A connected process, which may send one request.
#[derive(Debug)]
pub struct FenceCaller {
    socket: OwnedFd,
    pub pid: Pid,
    /// The time at which the fence drops the connection.
    pub deadline: BootTime,
}

/// The result of one non-blocking read from a client.
#[derive(Debug)]
pub enum SocketRead {
    Request(FenceRequest),
    /// A request that this fence is too old to decode.
    Unknown,
    Pending,
    Closed,
}

impl FenceCaller {
    pub fn receive(&self) -> SocketRead {
        let mut packet = [0; MAX_REQUEST_BYTES];
        match recv(&self.socket, &mut packet[..], RecvFlags::empty()) {
            Ok((_, length)) if length > 0 => postcard::from_bytes(&packet[..length.min(MAX_REQUEST_BYTES)])
                .map_or(SocketRead::Unknown, SocketRead::Request),
            Err(Errno::AGAIN | Errno::INTR) => SocketRead::Pending,
            _ => SocketRead::Closed,
        }
    }

    /// Sends the reply, ignoring errors: a lost reply is the client's problem.
    pub fn reply(self, reply: &FenceReply) {
        let packet = postcard::to_vec(reply).expect("a fence reply is always serializable");
        let _ = send(&self.socket, &packet, SendFlags::NOSIGNAL);
    }
}

impl AsFd for FenceCaller {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn socket(flags: SocketFlags) -> Result<OwnedFd, Errno> {
    socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepted(owner: Uid) -> usize {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fence.sock");
        let listener = Listener { owner, ..Listener::bind(&path).unwrap() };
        let caller = socket(SocketFlags::CLOEXEC).unwrap();
        connect(&caller, &SocketAddrUnix::new(&path).unwrap()).unwrap();
        let mut clients = Vec::new();
        listener.accept(&mut clients, BootTime(0));
        clients.len()
    }

    #[test]
    fn connections_from_other_users_are_rejected() {
        assert_eq!(accepted(geteuid()), 1);
        assert_eq!(accepted(Uid::from_raw(geteuid().as_raw() + 1)), 0);
    }
}
