//! A connection between two relays: framed messages over mutual TLS, without blocking.

use std::io::{self, BufRead as _, Read as _, Write as _};
use std::net::{IpAddr, TcpStream, ToSocketAddrs as _};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_cluster::pki::{self, ExpectedPeer, NodeIdentity};
use blixard_host::run_dir::{self, RunDir};
use blixard_model::types::{Address, NodeId};
use rustix::event::{PollFd, PollFlags};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, Connection, ServerConnection};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::mailbox::wait;
use crate::wire::{MAX_PAYLOAD_BYTES, PROTOCOL};

/// Timeout for connecting, and for the handshake.
const SETUP_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_HEADER_BYTES: usize = 64 << 10;
/// A frame starts with the sizes of its header and its payload.
const PREFIX_BYTES: usize = 8;
/// rustls would read 4 KiB at a time.
const READ_BYTES: usize = 256 << 10;
/// A payload is encrypted and sent in pieces, which stay in the CPU's cache. A larger queue would also make the
/// allocator return its pages to the kernel after each message.
const WRITE_BYTES: usize = 64 << 10;

pub struct Channel {
    tls: Connection,
    socket: TcpStream,
    encrypted: Vec<u8>,
    /// Received plaintext, of which the first `consumed` bytes have been returned.
    input: Vec<u8>,
    consumed: usize,
}

/// Reads this host's identity. The agent replaces it at each renewal and CA rotation, so no connection caches it.
fn identity(run_dir: &RunDir) -> io::Result<NodeIdentity> {
    let identity = run_dir::read(&run_dir.relay_identity()).map_err(io::Error::other)?;
    identity.ok_or_else(|| io::Error::other("the agent has not provided this host's certificate"))
}

impl Channel {
    /// Connects to the relay of `node`. Blocks for a bounded time.
    pub fn connect(run_dir: &RunDir, node: NodeId, address: &Address, protocol: &[u8]) -> io::Result<Self> {
        let mut config = pki::member_client(&identity(run_dir)?, ExpectedPeer::Node(node)).map_err(io::Error::other)?;
        config.alpn_protocols = vec![protocol.to_vec()];
        let mut socket = Err(io::ErrorKind::AddrNotAvailable.into());
        for candidate in address.as_str().to_socket_addrs()? {
            socket = socket.or_else(|_: io::Error| TcpStream::connect_timeout(&candidate, SETUP_TIMEOUT));
        }
        let name = ServerName::try_from("blixard").expect("the name is valid");
        let tls = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
        Self::handshake(tls.into(), socket?)
    }

    /// Accepts a connection from a member, and returns it with that member. Blocks for a bounded time.
    pub fn accept(run_dir: &RunDir, socket: TcpStream) -> io::Result<(Self, NodeId)> {
        let identity = identity(run_dir)?;
        let mut config = Arc::unwrap_or_clone(pki::member_server(&identity).map_err(io::Error::other)?.config);
        config.alpn_protocols = vec![PROTOCOL.to_vec(), crate::migration::wire::PROTOCOL.to_vec()];
        let channel =
            Self::handshake(ServerConnection::new(Arc::new(config)).map_err(io::Error::other)?.into(), socket)?;
        // The members' configuration also admits anonymous clients, which come to join.
        let certificate = channel.tls.peer_certificates().and_then(<[_]>::first);
        let certificate = certificate.ok_or_else(|| io::Error::other("the peer has no certificate"))?;
        let peer = pki::peer_of(certificate, identity.cluster, identity.epoch).map_err(io::Error::other)?;
        Ok((channel, peer))
    }

    /// Returns this host's address and the peer's.
    pub fn addresses(&self) -> io::Result<(IpAddr, IpAddr)> {
        Ok((self.socket.local_addr()?.ip(), self.socket.peer_addr()?.ip()))
    }

    pub fn protocol(&self) -> Option<&[u8]> {
        self.tls.alpn_protocol()
    }

    /// Returns the first message of an accepted connection, and its payload. Blocks for a bounded time.
    pub fn first_message<T: DeserializeOwned>(&mut self) -> io::Result<(T, Vec<u8>)> {
        self.wait_until(|channel| Ok(channel.next()?.map(|(message, payload)| (message, payload.to_vec()))))
    }

    fn handshake(mut tls: Connection, socket: TcpStream) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        // The sender limits its unanswered requests.
        tls.set_buffer_limit(None);
        let mut channel = Self { tls, socket, encrypted: vec![0; READ_BYTES], input: Vec::new(), consumed: 0 };
        channel.wait_until(|channel| Ok((!channel.tls.is_handshaking()).then_some(())))?;
        Ok(channel)
    }

    fn wait_until<T>(&mut self, mut result: impl FnMut(&mut Self) -> io::Result<Option<T>>) -> io::Result<T> {
        let deadline = Instant::now() + SETUP_TIMEOUT;
        loop {
            self.flush()?;
            if let Some(result) = result(self)? {
                return Ok(result);
            }
            let remaining = deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
            wait(&mut [self.poll_fd()], remaining);
            self.receive()?;
        }
    }

    /// Queues a message for [`Self::flush`]. Part of a large one is sent at once.
    pub fn send(&mut self, header: &impl Serialize, payload: &[u8]) {
        let header = postcard::to_vec(header).expect("messages are serialisable");
        let size = |part: &[u8]| u32::try_from(part.len()).expect("messages are small").to_be_bytes();
        let start = [&size(&header), &size(payload), &header[..]].concat();
        let mut pieces = payload.chunks(WRITE_BYTES);
        self.encrypt(&start, pieces.next().unwrap_or_default());
        for piece in pieces {
            // The caller's flush finds a broken connection.
            _ = self.flush();
            self.encrypt(&[], piece);
        }
    }

    fn encrypt(&mut self, start: &[u8], rest: &[u8]) {
        let queued = self.tls.writer().write_vectored(&[io::IoSlice::new(start), io::IoSlice::new(rest)]);
        assert_eq!(queued.ok(), Some(start.len() + rest.len()), "the buffer has no limit");
    }

    /// Sends as much as the socket takes.
    pub fn flush(&mut self) -> io::Result<()> {
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut self.socket) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                written => written?,
            };
        }
        Ok(())
    }

    /// Reads from the socket once. Call [`Self::next`] until it returns `None` before calling this again.
    pub fn receive(&mut self) -> io::Result<()> {
        let mut encrypted = match self.socket.read(&mut self.encrypted) {
            Ok(0) => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection")),
            Ok(bytes) => &self.encrypted[..bytes],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error),
        };

        self.input.drain(..std::mem::take(&mut self.consumed));
        while !encrypted.is_empty() {
            if self.tls.read_tls(&mut encrypted)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let state = self.tls.process_new_packets().map_err(|error| {
                // Send the alert, from which the peer learns why it was refused.
                _ = self.tls.write_tls(&mut self.socket);
                io::Error::new(io::ErrorKind::InvalidData, error)
            })?;

            let mut reader = self.tls.reader();
            let end = self.input.len() + state.plaintext_bytes_to_read();
            while self.input.len() < end {
                let plaintext = reader.fill_buf()?;
                let bytes = plaintext.len();
                self.input.extend_from_slice(plaintext);
                reader.consume(bytes);
            }
        }
        Ok(())
    }

    /// Returns the next message that has been received completely, and its payload.
    pub fn next<T: DeserializeOwned>(&mut self) -> io::Result<Option<(T, &[u8])>> {
        let Some((prefix, rest)) = self.input[self.consumed..].split_first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let [header, payload] =
            [0, 4].map(|at| u32::from_be_bytes(*prefix[at..].first_chunk().expect("four bytes remain")) as usize);
        if header > MAX_HEADER_BYTES || payload > MAX_PAYLOAD_BYTES as usize {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer sent an oversized message"));
        }
        let Some(frame) = rest.get(..header + payload) else { return Ok(None) };
        self.consumed += PREFIX_BYTES + frame.len();
        let message = postcard::from_bytes(&frame[..header])
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(Some((message, &frame[header..])))
    }

    /// Returns whether the socket has not taken all that was queued.
    pub fn has_backlog(&self) -> bool {
        self.tls.wants_write()
    }

    pub fn poll_fd(&self) -> PollFd<'_> {
        let output = if self.tls.wants_write() { PollFlags::OUT } else { PollFlags::empty() };
        PollFd::from_borrowed_fd(self.socket.as_fd(), PollFlags::IN | output)
    }
}
