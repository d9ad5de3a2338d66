//! The recorded output of tasks: the exact bytes of standard output and standard error, which the journal cannot keep.
//!
//! ```text
//!   command -> recorder -> writer service -> DATA_DIR/tasks/task-7.output -> agent -> CLI
//!                 `-> journal
//! ```
//!
//! A recording is a sequence of frames: a kind (1 byte), a length (4 bytes), a time (8 bytes) and the data. The last
//! frame says whether the recording is complete. Neither a restart of the agent nor a slow reader affects the task,
//! and a reader can resume at the offset of any frame.

use std::fs::{File, FileTimes};
use std::io::{self, BufReader, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use blixard_model::types::TaskId;

pub(crate) mod retention;
pub mod service;

/// Maximum size of one recording.
pub const MAX_BYTES: u64 = 1 << 30;
/// Maximum data in one frame.
pub const MAX_FRAME_BYTES: usize = 64 << 10;
const HEADER_BYTES: usize = 13;
/// A recording stops before less than a twentieth of the file system, or this much if that is less, is free.
const MIN_FREE_BYTES: u64 = 1 << 30;
/// Free space is checked whenever a recording has grown by this much.
const SPACE_CHECK_BYTES: u64 = 1 << 20;
const EXTENSION: &str = "output";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutputStream {
    Stdout,
    Stderr,
}

/// Why a recording has no more frames.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordingEnd {
    Complete,
    /// The output exceeds [`MAX_BYTES`].
    TooLarge,
    /// The disk is almost full, or a write failed.
    NoSpace,
    /// The recorder was killed, or the file is damaged.
    Interrupted,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Data(OutputStream),
    End(RecordingEnd),
}

/// The kinds of frames, in the order of their codes, which start at 1. Append new kinds at the end.
const KINDS: [Kind; 6] = [
    Kind::Data(OutputStream::Stdout),
    Kind::Data(OutputStream::Stderr),
    Kind::End(RecordingEnd::Complete),
    Kind::End(RecordingEnd::TooLarge),
    Kind::End(RecordingEnd::NoSpace),
    Kind::End(RecordingEnd::Interrupted),
];

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OutputChunk {
    pub stream: OutputStream,
    /// Unix time in microseconds.
    pub at: u64,
    pub data: Vec<u8>,
}

/// Consecutive frames of a recording.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FrameBatch {
    pub chunks: Vec<OutputChunk>,
    /// The offset of the next frame.
    pub next: u64,
    pub end: Option<RecordingEnd>,
}

/// Returns the path of a task's recording. `tasks_dir` contains the working directories of tasks.
pub fn path(tasks_dir: &Path, task: TaskId) -> PathBuf {
    tasks_dir.join(format!("{task}.{EXTENSION}"))
}

/// Writes a recording.
pub struct Writer {
    /// `None` once the recording has ended.
    file: Option<File>,
    length: u64,
    max_bytes: u64,
}

impl Writer {
    /// Creates an empty recording.
    ///
    /// # Errors
    /// The file exists or cannot be created.
    pub fn create(path: &Path) -> io::Result<Self> {
        create_file(path).map(Self::new)
    }

    fn new(file: File) -> Self {
        Self { file: Some(file), length: 0, max_bytes: MAX_BYTES }
    }

    /// Appends at most [`MAX_FRAME_BYTES`], or ends the recording if they do not fit.
    pub fn append(&mut self, stream: OutputStream, at: u64, data: &[u8]) {
        let Some(file) = &self.file else { return };
        let frame = frame(Kind::Data(stream), at, data);
        let length = self.length + frame.len() as u64;
        let checks_space = length / SPACE_CHECK_BYTES > self.length / SPACE_CHECK_BYTES;
        if length > self.max_bytes {
            self.end(RecordingEnd::TooLarge);
        } else if (checks_space && is_almost_full(file)) || file.write_all_at(&frame, self.length).is_err() {
            self.end(RecordingEnd::NoSpace);
        } else {
            self.length = length;
        }
    }

    /// Ends the recording, unless it has ended already.
    pub fn end(&mut self, end: RecordingEnd) {
        let Some(file) = self.file.take() else { return };
        // If this fails, readers find no end and report the recording as interrupted.
        let _ = file.set_len(self.length).and_then(|()| file.write_all_at(&frame(Kind::End(end), 0, &[]), self.length));
    }
}

fn create_file(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

fn frame(kind: Kind, at: u64, data: &[u8]) -> Vec<u8> {
    let (code, _) = (1u8..).zip(KINDS).find(|(_, known)| *known == kind).expect("every kind has a code");
    let length = u32::try_from(data.len()).expect("a frame is small");
    [&[code][..], &length.to_le_bytes(), &at.to_le_bytes(), data].concat()
}

fn is_almost_full(file: &File) -> bool {
    rustix::fs::fstatvfs(file)
        .is_ok_and(|disk| disk.f_bavail * disk.f_frsize < MIN_FREE_BYTES.min(disk.f_blocks * disk.f_frsize / 20))
}

/// Reads about `max_bytes` of whole frames from `offset`. A frame that is still being written is left for a later call.
///
/// # Errors
/// The file does not exist or cannot be read.
pub fn read(path: &Path, offset: u64, max_bytes: u64) -> io::Result<FrameBatch> {
    let file = File::open(path)?;
    // Protects the recording from pruning, whatever the mount options are. A read-only disk is not pruned anyway.
    let _ = file.set_times(FileTimes::new().set_accessed(SystemTime::now()));
    let mut file = BufReader::new(file);
    file.seek(SeekFrom::Start(offset))?;
    let mut batch = FrameBatch { next: offset, ..FrameBatch::default() };
    while batch.end.is_none() && batch.next - offset < max_bytes {
        match read_frame(&mut file)? {
            Some(Frame::Data(chunk)) => {
                batch.next += (HEADER_BYTES + chunk.data.len()) as u64;
                batch.chunks.push(chunk);
            }
            Some(Frame::End(end)) => batch.end = Some(end),
            None => break,
        }
    }
    Ok(batch)
}

enum Frame {
    Data(OutputChunk),
    End(RecordingEnd),
}

/// Reads one frame. Returns `None` if the input ends first.
fn read_frame(input: &mut impl io::Read) -> io::Result<Option<Frame>> {
    let mut read = || -> io::Result<Frame> {
        let mut header = [0; HEADER_BYTES];
        input.read_exact(&mut header)?;
        let [code, l0, l1, l2, l3, at @ ..] = header;
        let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        Ok(match usize::from(code).checked_sub(1).and_then(|index| KINDS.get(index)) {
            Some(&Kind::Data(stream)) if length <= MAX_FRAME_BYTES => {
                let mut data = vec![0; length];
                input.read_exact(&mut data)?;
                Frame::Data(OutputChunk { stream, at: u64::from_le_bytes(at), data })
            }
            Some(&Kind::End(end)) if length == 0 => Frame::End(end),
            _ => Frame::End(RecordingEnd::Interrupted),
        })
    };
    match read() {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        frame => frame.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn recording(dir: &Path, task: u64) -> (PathBuf, Writer) {
        let path = path(dir, TaskId(task));
        (path.clone(), Writer::create(&path).unwrap())
    }

    #[test]
    fn a_reader_resumes_at_any_frame_and_gets_the_exact_bytes_of_each_stream() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut writer) = recording(dir.path(), 1);
        let chunks =
            [(OutputStream::Stdout, b"a  \n\n\0\xff".to_vec()), (OutputStream::Stderr, vec![7; MAX_FRAME_BYTES])]
                .map(|(stream, data)| OutputChunk { stream, at: 5, data });
        for OutputChunk { stream, at, data } in &chunks {
            writer.append(*stream, *at, data);
        }
        let first = read(&path, 0, 1).unwrap();
        let second = read(&path, first.next, u64::MAX).unwrap();
        assert_eq!(([first.chunks, second.chunks].concat(), second.end), (chunks.to_vec(), None));
        writer.end(RecordingEnd::Complete);
        assert_eq!(read(&path, second.next, 1).unwrap().end, Some(RecordingEnd::Complete));
    }

    #[test]
    fn a_recording_that_is_cut_truncated_or_damaged_is_never_complete() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut writer) = recording(dir.path(), 1);
        writer.max_bytes = 40;
        for data in [&b"kept"[..], &[0; 40], b"x"] {
            writer.append(OutputStream::Stdout, 0, data);
        }
        writer.end(RecordingEnd::Complete);
        let cut = read(&path, 0, u64::MAX).unwrap();
        assert_eq!((cut.chunks.len(), cut.end), (1, Some(RecordingEnd::TooLarge)));
        let bytes = fs::read(&path).unwrap();
        for length in 0..bytes.len() {
            fs::write(&path, &bytes[..length]).unwrap();
            let batch = read(&path, 0, u64::MAX).unwrap();
            assert!(batch.end.is_none() && cut.chunks.starts_with(&batch.chunks), "{length}");
        }
        for damage in [[0; 20], [1; 20], [3; 20]] {
            fs::write(&path, damage).unwrap();
            assert_eq!(read(&path, 0, u64::MAX).unwrap().end, Some(RecordingEnd::Interrupted));
        }
    }
}
