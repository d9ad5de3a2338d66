//! An NBD server, which is a copy's only way to its data. The name of an export is its index.
//!
//! It implements the `fixed newstyle` handshake with `NBD_OPT_EXPORT_NAME`, and simple replies.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;

use rustix::net::Shutdown;

use super::overlay::{Overlay, OverlayError};
use super::view::ViewLost;
use crate::hypervisor::nbd::protocol::{
    COMMAND_READ, COMMAND_WRITE, GREETING, OPTION_EXPORT_NAME, OPTION_REPLY_MAGIC, REPLY_UNSUPPORTED, REQUEST_MAGIC,
    SIMPLE_REPLY_MAGIC, field,
};

/// `NBD_FLAG_HAS_FLAGS`. Nothing of a copy outlives its job, so it needs no flush.
const EXPORT_FLAGS: u16 = 0b1;
const EIO: u32 = 5;
const MAX_OPTION_BYTES: usize = 8192;
/// The protocol's default limit.
const MAX_REQUEST_BYTES: usize = 32 << 20;

pub struct DiskExport {
    pub image: String,
    pub bytes: u64,
    pub disk: Arc<Mutex<Overlay>>,
    /// Gets the error of a failed request.
    pub fault: Arc<OnceLock<ViewLost>>,
}

/// Accepts connections until it is dropped. Each has a thread, which ends with its client.
pub struct DiskServer(UnixListener);

impl DiskServer {
    pub fn start(listener: UnixListener, exports: Vec<DiskExport>) -> io::Result<Self> {
        let server = Self(listener.try_clone()?);
        let exports: Arc<[DiskExport]> = exports.into();
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let exports = Arc::clone(&exports);
                thread::spawn(move || serve(&client, &exports));
            }
        });
        Ok(server)
    }
}

impl Drop for DiskServer {
    fn drop(&mut self) {
        // This makes `accept` fail.
        _ = rustix::net::shutdown(&self.0, Shutdown::Both);
    }
}

impl DiskExport {
    /// Performs a request, and returns its NBD error.
    fn perform(&self, request: impl FnOnce(&mut Overlay) -> Result<(), OverlayError>) -> u32 {
        let image = self.image.clone();
        let fault = match request(&mut self.disk.lock().unwrap_or_else(PoisonError::into_inner)) {
            Ok(()) => return 0,
            Err(OverlayError::Base(error)) => ViewLost::Unreadable { image, cause: error.to_string() },
            Err(OverlayError::Scratch(error)) => ViewLost::Unwritable { image, cause: error.to_string() },
        };
        self.fault.get_or_init(|| fault);
        EIO
    }
}

/// Serves a client until it sends anything but a valid read or write.
fn serve(mut client: &UnixStream, exports: &[DiskExport]) -> io::Result<()> {
    let export = negotiate(client, exports)?;
    loop {
        let mut request = [0; 28];
        client.read_exact(&mut request)?;
        let command = u16::from_be_bytes(field(&request, 6));
        let cookie: [u8; 8] = field(&request, 8);
        let at = u64::from_be_bytes(field(&request, 16));
        let bytes = u32::from_be_bytes(field(&request, 24)) as usize;
        let is_within = at.checked_add(bytes as u64).is_some_and(|end| end <= export.bytes);
        if field(&request, 0) != REQUEST_MAGIC.to_be_bytes() || bytes > MAX_REQUEST_BYTES || !is_within {
            return Ok(());
        }

        let mut data = vec![0; bytes];
        let error = match command {
            COMMAND_READ => export.perform(|disk| disk.read(at, &mut data)),
            COMMAND_WRITE => {
                client.read_exact(&mut data)?;
                export.perform(|disk| disk.write(at, &data))
            }
            _ => return Ok(()),
        };

        client.write_all(&[&SIMPLE_REPLY_MAGIC.to_be_bytes()[..], &error.to_be_bytes(), &cookie].concat())?;
        if command == COMMAND_READ && error == 0 {
            client.write_all(&data)?;
        }
    }
}

/// Performs the handshake, and returns the export that the client has chosen.
fn negotiate<'a>(mut client: &UnixStream, exports: &'a [DiskExport]) -> io::Result<&'a DiskExport> {
    client.write_all(GREETING)?;
    client.read_exact(&mut [0; 4])?;

    loop {
        let mut header = [0; 16];
        client.read_exact(&mut header)?;
        let option: [u8; 4] = field(&header, 8);
        let bytes = u32::from_be_bytes(field(&header, 12)) as usize;
        if bytes > MAX_OPTION_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut data = vec![0; bytes];
        client.read_exact(&mut data)?;

        if option == OPTION_EXPORT_NAME.to_be_bytes() {
            let index = String::from_utf8_lossy(&data).parse::<usize>().ok();
            let export = index.and_then(|index| exports.get(index)).ok_or(io::ErrorKind::NotFound)?;
            client.write_all(&[&export.bytes.to_be_bytes()[..], &EXPORT_FLAGS.to_be_bytes()].concat())?;
            return Ok(export);
        }

        let refusal = [&OPTION_REPLY_MAGIC.to_be_bytes()[..], &option, &REPLY_UNSUPPORTED.to_be_bytes(), &[0; 4]];
        client.write_all(&refusal.concat())?;
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::path::Path;
    use std::process::Command;

    use super::*;
    use crate::volumes::copy::ImageFile;

    fn export(image: File, scratch: File) -> DiskExport {
        let disk = Overlay::new(Box::new(ImageFile::new(image).unwrap()), scratch);
        DiskExport { image: "data.img".into(), bytes: 2 << 20, disk: Arc::new(Mutex::new(disk)), fault: <_>::default() }
    }

    /// Serves 1 MiB of the byte 7 as a disk of 2 MiB.
    fn serve_image(directory: &Path, scratch: File) -> (DiskServer, Arc<OnceLock<ViewLost>>) {
        fs::write(directory.join("data.img"), vec![7; 1 << 20]).unwrap();
        let export = export(File::options().read(true).write(true).open(directory.join("data.img")).unwrap(), scratch);
        let fault = Arc::clone(&export.fault);
        (DiskServer::start(UnixListener::bind(directory.join("nbd")).unwrap(), vec![export]).unwrap(), fault)
    }

    fn qemu_io(directory: &Path, commands: &[&str]) -> bool {
        let mut qemu = Command::new("qemu-io");
        qemu.args(["-f", "raw"]).args(commands.iter().flat_map(|command| ["-c", command]));
        qemu.arg("nbd+unix:///0?socket=nbd").current_dir(directory).output().unwrap().status.success()
    }

    #[test]
    fn the_writes_of_one_qemu_reach_the_next_one_but_never_the_image() {
        let directory = tempfile::tempdir().unwrap();
        let (_server, fault) = serve_image(directory.path(), tempfile::tempfile().unwrap());

        assert!(qemu_io(directory.path(), &["read -P 0 1M 1M", "write -P 9 512 1M", "write -z 4k 4k", "flush"]));
        assert!(qemu_io(directory.path(), &["read -P 7 0 512", "read -P 0 4k 4k", "read -P 9 8k 1016k"]));
        assert!(fs::read(directory.path().join("data.img")).unwrap() == vec![7; 1 << 20]);
        assert_eq!(fault.get(), None);
    }

    #[test]
    fn a_failed_read_or_write_reaches_qemu_and_the_job() {
        let directory = tempfile::tempdir().unwrap();
        let (_server, fault) = serve_image(directory.path(), tempfile::tempfile().unwrap());
        fs::write(directory.path().join("data.img"), "").unwrap();
        assert!(!qemu_io(directory.path(), &["read 0 512"]));
        assert!(fault.get().unwrap().to_string().starts_with("cannot read data.img: "));

        let directory = tempfile::tempdir().unwrap();
        let (_server, fault) = serve_image(directory.path(), File::create("/dev/full").unwrap());
        assert!(!qemu_io(directory.path(), &["write 0 512"]));
        assert!(matches!(fault.get(), Some(ViewLost::Unwritable { .. })), "the image is not damaged");
    }

    #[test]
    fn any_bytes_end_a_connection_without_a_panic() {
        let mut random = fastrand::Rng::with_seed(1);
        let exports = [export(tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap())];
        let valid =
            [&b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x010"[..], &REQUEST_MAGIC.to_be_bytes(), &[0; 23], &[1]].concat();
        for _ in 0..2000 {
            let mut input = valid.clone();
            // A larger read would fill the socket.
            input[random.usize(..valid.len() - 4)] = random.u8(..);
            let (mut client, server) = UnixStream::pair().unwrap();
            client.write_all(&input).unwrap();
            client.shutdown(std::net::Shutdown::Write).unwrap();
            _ = serve(&server, &exports);
        }
    }
}
