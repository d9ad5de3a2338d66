//! A read-only NBD server, which is a copy's only way to its data. The name of an export is its index.
//!
//! It implements the `fixed newstyle` handshake with `NBD_OPT_EXPORT_NAME`, and simple replies.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;

use rustix::net::Shutdown;

use super::view::ViewLost;
use crate::hypervisor::nbd::protocol::{
    COMMAND_READ, GREETING, OPTION_EXPORT_NAME, OPTION_REPLY_MAGIC, REPLY_UNSUPPORTED, REQUEST_MAGIC,
    SIMPLE_REPLY_MAGIC, field,
};
use crate::volumes::copy::Disk;

/// `NBD_FLAG_HAS_FLAGS | NBD_FLAG_READ_ONLY`.
const EXPORT_FLAGS: u16 = 0b11;
const EIO: u32 = 5;
const MAX_OPTION_BYTES: usize = 8192;
/// The protocol's default limit.
const MAX_READ_BYTES: usize = 32 << 20;

pub struct Export {
    pub image: String,
    /// At least the size of `disk`, which is followed by zeros.
    pub bytes: u64,
    pub disk: Arc<Mutex<Box<dyn Disk + Send>>>,
    /// Gets the error of a failed read.
    pub fault: Arc<OnceLock<ViewLost>>,
}

/// Accepts connections until it is dropped. Each has a thread, which ends with its client.
pub struct DiskServer(UnixListener);

impl DiskServer {
    pub fn start(listener: UnixListener, exports: Vec<Export>) -> io::Result<Self> {
        let server = Self(listener.try_clone()?);
        let exports: Arc<[Export]> = exports.into();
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

impl Export {
    /// Fills `chunk`, which has only zeros, from offset `at`.
    fn read(&self, at: u64, chunk: &mut [u8]) -> io::Result<()> {
        let mut disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner);
        let stored = usize::try_from(disk.bytes().saturating_sub(at)).unwrap_or(usize::MAX).min(chunk.len());
        if stored == 0 {
            return Ok(());
        }
        disk.read(at, &mut chunk[..stored]).inspect_err(|error| {
            self.fault.get_or_init(|| ViewLost::Unreadable { image: self.image.clone(), cause: error.to_string() });
        })
    }
}

/// Serves a client until it sends anything but a valid read.
fn serve(mut client: &UnixStream, exports: &[Export]) -> io::Result<()> {
    let export = negotiate(client, exports)?;
    loop {
        let mut request = [0; 28];
        client.read_exact(&mut request)?;
        let is_read =
            field(&request, 0) == REQUEST_MAGIC.to_be_bytes() && field(&request, 6) == COMMAND_READ.to_be_bytes();
        let at = u64::from_be_bytes(field(&request, 16));
        let bytes = u32::from_be_bytes(field(&request, 24)) as usize;
        if !is_read || bytes > MAX_READ_BYTES {
            return Ok(());
        }
        let cookie: [u8; 8] = field(&request, 8);
        let mut data = vec![0; bytes];
        let error = if export.read(at, &mut data).is_ok() { 0 } else { EIO };
        client.write_all(&[&SIMPLE_REPLY_MAGIC.to_be_bytes()[..], &error.to_be_bytes(), &cookie].concat())?;
        if error == 0 {
            client.write_all(&data)?;
        }
    }
}

/// Performs the handshake, and returns the export that the client has chosen.
fn negotiate<'a>(mut client: &UnixStream, exports: &'a [Export]) -> io::Result<&'a Export> {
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

    /// Serves 1 MiB of the byte 7 as a disk of 2 MiB.
    fn serve_image(directory: &Path) -> (DiskServer, Arc<OnceLock<ViewLost>>) {
        fs::write(directory.join("data.img"), vec![7; 1 << 20]).unwrap();
        let disk = Box::new(ImageFile::new(File::open(directory.join("data.img")).unwrap()).unwrap());
        let fault = Arc::<OnceLock<_>>::default();
        let export =
            Export { image: "data.img".into(), bytes: 2 << 20, disk: Arc::new(Mutex::new(disk)), fault: fault.clone() };
        (DiskServer::start(UnixListener::bind(directory.join("nbd")).unwrap(), vec![export]).unwrap(), fault)
    }

    fn qemu_io(directory: &Path, mode: &str, commands: &[&str]) -> bool {
        let mut qemu = Command::new("qemu-io");
        qemu.args(["-f", "raw", mode]).args(commands.iter().flat_map(|command| ["-c", command]));
        qemu.arg("nbd+unix:///0?socket=nbd").current_dir(directory).env("TMPDIR", directory);
        qemu.output().unwrap().status.success()
    }

    #[test]
    fn qemu_writes_only_to_its_own_overlay_and_reads_zeros_beyond_the_image() {
        let directory = tempfile::tempdir().unwrap();
        let (_server, fault) = serve_image(directory.path());
        let is_original = ["read -P 7 0 1M", "read -P 0 1M 1M", "read 1020k 8k"];
        assert!(qemu_io(directory.path(), "--snapshot", &["write -P 9 512 1M", "read -P 9 512 1M", "read -P 7 0 512"]));
        assert!(!qemu_io(directory.path(), "--misalign", &["write -P 9 0 512"]));
        assert!(qemu_io(directory.path(), "--read-only", &is_original));
        assert_eq!(fault.get(), None);
    }

    #[test]
    fn a_failed_read_reaches_qemu_and_the_job() {
        let directory = tempfile::tempdir().unwrap();
        let (_server, fault) = serve_image(directory.path());
        fs::write(directory.path().join("data.img"), "").unwrap();
        assert!(!qemu_io(directory.path(), "--read-only", &["read 0 512"]));
        assert!(fault.get().unwrap().to_string().starts_with("cannot read data.img: "));
    }

    #[test]
    fn any_bytes_end_a_connection_without_a_panic() {
        let mut random = fastrand::Rng::with_seed(1);
        let disk: Box<dyn Disk + Send> = Box::new(ImageFile::new(tempfile::tempfile().unwrap()).unwrap());
        let exports =
            [Export { image: String::new(), bytes: 512, disk: Arc::new(Mutex::new(disk)), fault: <_>::default() }];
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
