//! The service that writes one task's recording (`blixard-task-output@.service`), and its client.
//!
//! The kernel charges the pages of a file to the unit that writes them. In the task's unit, a recording on tmpfs or on
//! a slow disk would use up the task's memory. The client sends the open file, and then the frames.

use std::io::{self, BufReader, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::Path;

use super::{Frame, Kind, OutputChunk, OutputStream, RecordingEnd, Writer, create_file, frame, read_frame};
use crate::files::fd_passing;

/// A connection to the service. After a failure it discards the output, and the recording has no end.
pub(crate) struct Recording(Option<UnixStream>);

impl Recording {
    /// Creates the file `path`, and passes it to the service at `socket`.
    pub fn start(socket: &Path, path: &Path) -> io::Result<Self> {
        let service = UnixStream::connect(socket)?;
        let file = create_file(path)?;
        fd_passing::send(&service, &[0], file.as_fd())?;
        Ok(Self(Some(service)))
    }

    pub fn append(&mut self, stream: OutputStream, at: u64, data: &[u8]) {
        self.send(Kind::Data(stream), at, data);
    }

    /// Ends the recording, and waits until the service has written it.
    pub fn end(mut self, end: RecordingEnd) {
        self.send(Kind::End(end), 0, &[]);
        // The service responds by closing the connection.
        let _ = self.0.map(|mut service| service.read_exact(&mut [0]));
    }

    fn send(&mut self, kind: Kind, at: u64, data: &[u8]) {
        self.0.take_if(|service| service.write_all(&frame(kind, at, data)).is_err());
    }
}

/// Serves the connection that systemd passes as standard input.
///
/// # Errors
/// The connection fails, or sends a malformed message.
pub fn run() -> io::Result<()> {
    serve(io::stdin().as_fd().try_clone_to_owned()?.into())
}

fn serve(client: UnixStream) -> io::Result<()> {
    let (_, file) = fd_passing::receive(&client, 1)?;
    let mut writer = Writer::new(file.ok_or_else(|| io::Error::other("the request has no file"))?.into());
    let mut frames = BufReader::new(client);
    let end = loop {
        match read_frame(&mut frames)? {
            Some(Frame::Data(OutputChunk { stream, at, data })) => writer.append(stream, at, &data),
            Some(Frame::End(end)) => break end,
            None => break RecordingEnd::Interrupted,
        }
    };
    writer.end(end);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn a_recording_is_complete_only_if_its_client_ends_it() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        for end in [RecordingEnd::Complete, RecordingEnd::Interrupted] {
            let path = dir.path().join(format!("{end:?}"));
            let mut recording = Recording::start(&socket, &path).unwrap();
            let (client, _) = listener.accept().unwrap();
            let service = std::thread::spawn(|| serve(client));
            recording.append(OutputStream::Stderr, 1, b"text");
            if end == RecordingEnd::Complete {
                recording.end(end);
            } else {
                drop(recording);
            }
            service.join().unwrap().unwrap();
            let batch = crate::task_output::read(&path, 0, u64::MAX).unwrap();
            assert_eq!((&batch.chunks[0].data[..], batch.end), (&b"text"[..], Some(end)));
        }
    }
}
