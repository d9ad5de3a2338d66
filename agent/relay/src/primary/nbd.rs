//! The NBD server that receives QEMU's mirrored writes. It offers neither reads nor flushes, and never reports an error.
//!
//! It implements the `fixed newstyle` handshake with `NBD_OPT_GO`, and simple replies.

use std::collections::{BTreeMap, btree_map};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_host::account::AccountIds;
use blixard_host::hypervisor::nbd::protocol::{
    COMMAND_DISCONNECT, COMMAND_TRIM, COMMAND_WRITE, COMMAND_WRITE_ZEROES, GREETING, INFO_BLOCK_SIZE, INFO_EXPORT,
    OPTION_GO, OPTION_REPLY_MAGIC, REPLY_ACK, REPLY_INFO, REPLY_UNSUPPORTED, REQUEST_MAGIC, SIMPLE_REPLY_MAGIC, field,
};
use blixard_host::import::FIRMWARE_VARIABLES;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{AtFlags, Gid, Mode, OFlags, Uid, chownat, open};
use rustix::net::{RecvFlags, SendFlags, recv, send};

use crate::image::size;
use crate::mailbox::wait;
use crate::qemu::NBD_SOCKET;
use crate::wire::{ImageExtent, ImageSpec, MAX_PAYLOAD_BYTES};

/// `NBD_FLAG_HAS_FLAGS | NBD_FLAG_SEND_TRIM | NBD_FLAG_SEND_WRITE_ZEROES`.
const EXPORT_FLAGS: u16 = 1 | 1 << 5 | 1 << 6;
const REQUEST_BYTES: usize = 28;
const MAX_OPTIONS: usize = 8;
const MAX_OPTION_BYTES: u32 = 8192;
/// QEMU performs the handshake and reads replies at once.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The size of a read while the size of the next request is unknown.
const READ_BYTES: usize = 128 << 10;
/// The size of the writes to a UEFI guest's flash.
const SECTOR_BYTES: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Data,
    Zeros,
    /// The guest no longer needs the data. The primary's image may or may not have dropped it.
    Discard,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NbdWrite {
    pub kind: Kind,
    pub extent: ImageExtent,
}

/// Identifies a write until it is acknowledged. It is void once its connection has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    image: usize,
    connection: u64,
    cookie: [u8; 8],
}

struct Client {
    socket: UnixStream,
    number: u64,
    /// The first `filled` bytes are the start of the next request.
    input: Vec<u8>,
    filled: usize,
    replies: Vec<u8>,
    /// The number of writes that were passed on, and have no reply yet.
    pending: usize,
    /// The offset and the data of the last write, if that was of one sector of firmware variables.
    last_sector: Option<(u64, [u8; SECTOR_BYTES])>,
}

pub struct NbdServer {
    listener: UnixListener,
    images: Vec<ImageSpec>,
    /// The newest connection to each image.
    clients: BTreeMap<usize, Client>,
    connections: u64,
    /// The images whose last connection QEMU has ended in order, so that no write was in progress.
    closed: Vec<usize>,
}

fn invalid() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

/// Changes the owner of a new socket. The hypervisor can put another file in its place at any time.
fn hand_over(path: &Path, owner: &AccountIds) -> io::Result<()> {
    let file = File::from(open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
    if !file.metadata().is_ok_and(|file| file.file_type().is_socket() && file.nlink() == 1) {
        return Err(io::Error::other("the socket has been replaced"));
    }
    Ok(chownat(&file, "", Some(Uid::from_raw(owner.uid)), Some(Gid::from_raw(owner.gid)), AtFlags::EMPTY_PATH)?)
}

/// A client's socket, with one deadline for all reads and writes.
struct Timed<'a>(&'a UnixStream, Instant);

impl<'a> Timed<'a> {
    fn new(socket: &'a UnixStream) -> Self {
        Self(socket, Instant::now() + CLIENT_TIMEOUT)
    }

    fn retry(&self, flags: PollFlags, mut call: impl FnMut() -> rustix::io::Result<usize>) -> io::Result<usize> {
        loop {
            let remaining = self.1.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
            match call() {
                Err(rustix::io::Errno::AGAIN) => wait(&mut [PollFd::new(self.0, flags)], remaining),
                result => return Ok(result?),
            }
        }
    }
}

impl io::Read for Timed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.retry(PollFlags::IN, || recv(self.0, &mut *buffer, RecvFlags::DONTWAIT).map(|(bytes, _)| bytes))
    }
}

impl io::Write for Timed<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.retry(PollFlags::OUT, || send(self.0, data, SendFlags::DONTWAIT | SendFlags::NOSIGNAL))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl NbdServer {
    /// Listens in a VM's working directory, for its `owner` only.
    pub fn bind(directory: &Path, owner: &AccountIds, images: Vec<ImageSpec>) -> io::Result<Self> {
        // The real path may exceed the length limit of a socket address.
        let directory = File::open(directory)?;
        let path = format!("/proc/self/fd/{}/{NBD_SOCKET}", directory.as_raw_fd());
        _ = fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        listener.set_nonblocking(true)?;
        hand_over(Path::new(&path), owner)?;
        Ok(Self { listener, images, clients: BTreeMap::new(), connections: 0, closed: Vec::new() })
    }

    pub fn poll_fds(&self, reads_writes: bool) -> impl Iterator<Item = PollFd<'_>> {
        let clients = if reads_writes { self.clients.values() } else { btree_map::Values::default() };
        let sockets = clients.map(|client| client.socket.as_fd());
        sockets.chain([self.listener.as_fd()]).map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN))
    }

    /// Returns whether QEMU has ended the connections to all of these images in order.
    pub fn has_closed(&self, images: &[String]) -> bool {
        images.iter().all(|name| self.closed.iter().any(|image| self.images[*image].name == *name))
    }

    pub fn has_clients(&self) -> bool {
        !self.clients.is_empty()
    }

    /// Ends all connections, which makes QEMU send its unacknowledged writes again.
    pub fn disconnect(&mut self) {
        self.flush();
        self.clients.clear();
    }

    /// Accepts at most one connection, so that a hypervisor cannot keep the thread from its orders.
    pub fn accept(&mut self) {
        if let Ok((socket, _)) = self.listener.accept() {
            let Ok(image) = self.negotiate(Timed::new(&socket)) else { return };
            self.connections += 1;
            self.closed.retain(|closed| *closed != image);
            self.clients.insert(image, Client::new(socket, self.connections));
        }
    }

    /// Performs the handshake, and returns the image that the client has chosen.
    fn negotiate(&self, mut socket: Timed<'_>) -> io::Result<usize> {
        socket.write_all(GREETING)?;
        // The client's flags are ignored.
        socket.read_exact(&mut [0; 4])?;

        for _ in 0..MAX_OPTIONS {
            let (option, data) = read_option(&mut socket)?;
            if option != OPTION_GO {
                socket.write_all(&option_reply(option, REPLY_UNSUPPORTED, &[]))?;
                continue;
            }

            let (length, rest) = data.split_first_chunk().ok_or_else(invalid)?;
            let name = rest.get(..u32::from_be_bytes(*length) as usize).ok_or_else(invalid)?;
            let image = self.images.iter().position(|image| image.name.as_bytes() == name).ok_or_else(invalid)?;
            socket.write_all(&go_replies(&self.images[image]))?;
            return Ok(image);
        }
        Err(invalid())
    }

    /// Reads from each connection once, and passes on the writes that are complete. A client that breaks the protocol
    /// is disconnected. A repetition of the last, acknowledged write to firmware variables is acknowledged here.
    pub fn receive(&mut self, mut on_write: impl FnMut(Ticket, NbdWrite, &[u8])) {
        self.clients.retain(|image, client| match client.receive(*image, &self.images[*image], &mut on_write) {
            Ok(is_open) => {
                self.closed.extend((!is_open).then_some(*image));
                is_open
            }
            Err(_) => false,
        });
    }

    /// Queues the reply to a write for [`Self::flush`].
    pub fn acknowledge(&mut self, ticket: Ticket) {
        if let Some(client) = self.clients.get_mut(&ticket.image).filter(|client| client.number == ticket.connection) {
            client.pending = client.pending.saturating_sub(1);
            client.replies.extend(reply_to(ticket));
        }
    }

    pub fn flush(&mut self) {
        self.clients.retain(|_, client| {
            let written = Timed::new(&client.socket).write_all(&client.replies);
            client.replies.clear();
            written.is_ok()
        });
    }
}

/// Reads one option of the handshake, and returns its number and its data.
fn read_option(socket: &mut Timed<'_>) -> io::Result<(u32, Vec<u8>)> {
    let mut header = [0; 16];
    socket.read_exact(&mut header)?;
    let option = u32::from_be_bytes(field(&header, 8));
    let bytes = u32::from_be_bytes(field(&header, 12));
    if bytes > MAX_OPTION_BYTES {
        return Err(invalid());
    }

    let mut data = vec![0; bytes as usize];
    socket.read_exact(&mut data)?;
    Ok((option, data))
}

/// Encodes a reply to `option`, whose data consists of `parts`.
fn option_reply(option: u32, kind: u32, parts: &[&[u8]]) -> Vec<u8> {
    let data = parts.concat();
    let bytes = u32::try_from(data.len()).expect("replies are small");
    [&OPTION_REPLY_MAGIC.to_be_bytes()[..], &option.to_be_bytes(), &kind.to_be_bytes(), &bytes.to_be_bytes(), &data]
        .concat()
}

/// Encodes the replies that accept `NBD_OPT_GO`: the image's size and flags, the block sizes, and the acknowledgement.
fn go_replies(image: &ImageSpec) -> Vec<u8> {
    let export: [&[u8]; 3] = [&INFO_EXPORT.to_be_bytes(), &image.bytes.to_be_bytes(), &EXPORT_FLAGS.to_be_bytes()];
    let [least, preferred, most] = [1, 4096, MAX_PAYLOAD_BYTES].map(u32::to_be_bytes);
    let sizes: [&[u8]; 4] = [&INFO_BLOCK_SIZE.to_be_bytes(), &least, &preferred, &most];
    [
        option_reply(OPTION_GO, REPLY_INFO, &export),
        option_reply(OPTION_GO, REPLY_INFO, &sizes),
        option_reply(OPTION_GO, REPLY_ACK, &[]),
    ]
    .concat()
}

/// Decodes the header of a request, which must lie inside the image. Returns `None` for `NBD_CMD_DISC`.
fn decode_request(header: &[u8; REQUEST_BYTES], image: usize, spec: &ImageSpec) -> io::Result<Option<NbdWrite>> {
    let magic = u32::from_be_bytes(field(header, 0));
    let command = u16::from_be_bytes(field(header, 6));
    let offset = u64::from_be_bytes(field(header, 16));
    let bytes = u64::from(u32::from_be_bytes(field(header, 24)));

    let kind = match (magic, command) {
        (REQUEST_MAGIC, COMMAND_WRITE) if bytes <= MAX_PAYLOAD_BYTES.into() => Kind::Data,
        (REQUEST_MAGIC, COMMAND_DISCONNECT) => return Ok(None),
        (REQUEST_MAGIC, COMMAND_TRIM) => Kind::Discard,
        (REQUEST_MAGIC, COMMAND_WRITE_ZEROES) => Kind::Zeros,
        _ => return Err(invalid()),
    };
    if bytes == 0 || offset.checked_add(bytes).is_none_or(|end| end > spec.bytes) {
        return Err(invalid());
    }
    Ok(Some(NbdWrite { kind, extent: ImageExtent { image, offset, bytes } }))
}

fn reply_to(ticket: Ticket) -> [u8; 16] {
    let mut reply = [0; 16];
    reply[..4].copy_from_slice(&SIMPLE_REPLY_MAGIC.to_be_bytes());
    reply[8..].copy_from_slice(&ticket.cookie);
    reply
}

impl Client {
    fn new(socket: UnixStream, number: u64) -> Self {
        Self {
            socket,
            number,
            input: vec![0; READ_BYTES],
            filled: 0,
            replies: Vec::new(),
            pending: 0,
            last_sector: None,
        }
    }

    /// Returns false once the client has sent `NBD_CMD_DISC`.
    fn receive(
        &mut self,
        image: usize,
        spec: &ImageSpec,
        on_write: &mut impl FnMut(Ticket, NbdWrite, &[u8]),
    ) -> io::Result<bool> {
        match recv(&self.socket, &mut self.input[self.filled..], RecvFlags::DONTWAIT) {
            Ok((0, _)) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok((bytes, _)) => self.filled += bytes,
            Err(rustix::io::Errno::AGAIN) => return Ok(true),
            Err(error) => return Err(error.into()),
        }

        let mut start = 0;
        let mut needed = 0;
        while let Some(header) = self.input[start..self.filled].first_chunk::<REQUEST_BYTES>() {
            let Some(write) = decode_request(header, image, spec)? else { return Ok(false) };
            let length = REQUEST_BYTES + if write.kind == Kind::Data { size(write.extent.bytes) } else { 0 };
            if start + length > self.filled {
                needed = length;
                break;
            }
            let ticket = Ticket { image, connection: self.number, cookie: field(header, 8) };
            let data = &self.input[start + REQUEST_BYTES..start + length];

            // Firmware writes its flash byte by byte, and QEMU sends the whole sector each time. When it compacts its
            // variables, almost all of some 500,000 writes change nothing, and a round trip for each would take minutes.
            let sector = if spec.name == FIRMWARE_VARIABLES
                && let Ok(sector) = data.try_into()
            {
                Some((write.extent.offset, sector))
            } else {
                None
            };
            let is_repetition = sector.is_some() && sector == self.last_sector;
            if is_repetition && self.pending == 0 && self.replies.is_empty() {
                Timed::new(&self.socket).write_all(&reply_to(ticket))?;
            } else {
                self.pending += 1;
                self.last_sector = sector;
                on_write(ticket, write, data);
            }
            start += length;
        }

        // Move an incomplete request to the front of the buffer, and make room for the rest of it.
        if start > 0 {
            self.input.copy_within(start..self.filled, 0);
            self.filled -= start;
        }
        if self.input.len() < needed {
            self.input.resize(needed, 0);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_socket_without_other_names_is_handed_over() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        let own = directory.path().metadata().unwrap();
        let owner = AccountIds { uid: own.uid(), gid: own.gid(), groups: Vec::new() };
        let _listeners = ["new", "other"].map(|name| UnixListener::bind(path(name)).unwrap());
        fs::write(path("file"), "data").unwrap();
        fs::hard_link(path("other"), path("link")).unwrap();
        std::os::unix::fs::symlink("new", path("symlink")).unwrap();
        let handed_over = ["new", "file", "link", "symlink"].map(|name| hand_over(&path(name), &owner).is_ok());
        assert_eq!(handed_over, [true, false, false, false]);
    }

    #[test]
    fn the_deadline_holds_for_a_silent_client_and_for_one_that_keeps_sending() {
        let (own, mut client) = UnixStream::pair().unwrap();
        let mut socket = Timed(&own, Instant::now() + Duration::from_millis(10));
        assert_eq!(socket.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::TimedOut);
        client.write_all(b"more").unwrap();
        assert_eq!(socket.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn only_an_immediate_repetition_of_an_acknowledged_sector_is_not_passed_on() {
        let directory = tempfile::tempdir().unwrap();
        let uid = rustix::process::geteuid().as_raw();
        let owner = AccountIds { uid, gid: rustix::process::getegid().as_raw(), groups: Vec::new() };
        let images = vec![ImageSpec { name: "efivars.img".to_owned(), bytes: 4096 }];
        let mut server = NbdServer::bind(directory.path(), &owner, images).unwrap();
        let (socket, mut qemu) = UnixStream::pair().unwrap();
        server.clients.insert(0, Client::new(socket, 1));
        let mut write = |server: &mut NbdServer, offset: u64, byte: u8| {
            let header =
                [&REQUEST_MAGIC.to_be_bytes()[..], &[0, 0, 0, 1], &[0; 8], &offset.to_be_bytes(), &[0, 0, 2, 0]];
            qemu.write_all(&[header.concat(), vec![byte; SECTOR_BYTES]].concat()).unwrap();
            let mut passed = None;
            server.receive(|ticket, _, _| passed = Some(ticket));
            passed
        };
        let unacknowledged = [write(&mut server, 0, 1).unwrap(), write(&mut server, 0, 1).unwrap()];
        for ticket in unacknowledged {
            server.acknowledge(ticket);
        }
        let passed = [(0, 1), (0, 2), (512, 2), (0, 2), (0, 2)].map(|(offset, byte)| {
            server.flush();
            write(&mut server, offset, byte).map(|ticket| server.acknowledge(ticket)).is_some()
        });
        assert_eq!(passed, [false, true, true, true, false]);
        drop(server);
        assert_eq!(qemu.read_to_end(&mut Vec::new()).unwrap(), 7 * 16, "each write has one reply");
    }
}
