//! A tracing layer for journald. Fields are appended to the message, because `journalctl` shows only the message by
//! default. They are also sent as journal fields, such as `BLIXARD_UNIT`, for filtering.

use std::fmt::{self, Write as _};
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::net::SendFlags;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

const SOCKET: &str = "/run/systemd/journal/socket";
/// Maximum length of a field value. The kernel rejects datagrams larger than the socket buffer.
const MAX_VALUE_BYTES: usize = 32 << 10;
/// How long a message waits for a journald that has fallen behind. journald may be waiting for its disk, and no thread
/// of the agent must wait with it.
const SEND_TIMEOUT: Duration = Duration::from_millis(200);

/// Writes each event to journald.
pub struct Journald {
    socket: UnixDatagram,
    /// The number of messages since the last one that journald accepted. While it is not zero, no message waits.
    dropped: AtomicU64,
}

impl Journald {
    /// # Errors
    /// Fails if journald's socket is unavailable.
    pub fn open() -> io::Result<Self> {
        Self::connect(Path::new(SOCKET))
    }

    fn connect(path: &Path) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        Ok(Self { socket, dropped: AtomicU64::new(0) })
    }

    /// Sends an entry, after a notice of those that were dropped before it.
    fn send(&self, entry: &[u8]) {
        let dropped = self.dropped.load(Ordering::Relaxed);
        if dropped > 0 {
            let message = "journald did not accept some messages".to_owned();
            let notice = Entry { message, fields: vec![("count", dropped.to_string())] }.encode(Level::WARN);
            if rustix::net::send(&self.socket, &notice, SendFlags::DONTWAIT).is_err() {
                self.dropped.fetch_add(1, Ordering::Relaxed);
                return;
            }
            self.dropped.store(0, Ordering::Relaxed);
        }
        if self.socket.send(entry).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl<S: Subscriber> Layer<S> for Journald {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut entry = Entry::default();
        event.record(&mut entry);
        self.send(&entry.encode(*event.metadata().level()));
    }
}

/// A journal entry.
#[derive(Default)]
struct Entry {
    message: String,
    /// The names and values of the other fields, as text.
    fields: Vec<(&'static str, String)>,
}

impl Visit for Entry {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        if field.name() == "message" { self.message = text } else { self.fields.push((field.name(), text)) }
    }
}

impl Entry {
    fn encode(self, level: Level) -> Vec<u8> {
        let Self { mut message, fields } = self;
        for (name, value) in &fields {
            let _ = write!(message, " {name}={value}");
        }
        // Syslog priorities.
        let priority = match level {
            Level::ERROR => "3",
            Level::WARN => "4",
            Level::INFO => "6",
            _ => "7",
        };
        let mut entry = Vec::new();
        put(&mut entry, "PRIORITY", priority);
        put(&mut entry, "SYSLOG_IDENTIFIER", "blixard");
        put(&mut entry, "MESSAGE", &message);
        for (name, value) in fields {
            let name: String =
                name.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' }).collect();
            put(&mut entry, &format!("BLIXARD_{name}"), &value);
        }
        entry
    }
}

/// Appends a field. A multi-line value requires a length prefix.
fn put(entry: &mut Vec<u8>, name: &str, value: &str) {
    let value = &value.as_bytes()[..value.len().min(MAX_VALUE_BYTES)];
    entry.extend_from_slice(name.as_bytes());
    if value.contains(&b'\n') {
        entry.push(b'\n');
        entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        entry.push(b'=');
    }
    entry.extend_from_slice(value);
    entry.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_appear_in_the_message_and_as_journal_fields() {
        let fields = vec![("unit", "web-0".to_owned()), ("error.kind", "no\nroom".to_owned())];
        let entry = Entry { message: "a unit is changed".to_owned(), fields }.encode(Level::WARN);
        let text = "a unit is changed unit=web-0 error.kind=no\nroom";
        let counted = |text: &str| [&(text.len() as u64).to_le_bytes()[..], text.as_bytes(), b"\n"].concat();
        let expected = [
            b"PRIORITY=4\nSYSLOG_IDENTIFIER=blixard\nMESSAGE\n".to_vec(),
            counted(text),
            b"BLIXARD_UNIT=web-0\nBLIXARD_ERROR_KIND\n".to_vec(),
            counted("no\nroom"),
        ];
        assert_eq!(String::from_utf8_lossy(&entry), String::from_utf8_lossy(&expected.concat()));
    }

    #[test]
    fn a_journald_that_reads_nothing_blocks_no_message_and_is_told_how_many_it_has_missed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let daemon = UnixDatagram::bind(&path).unwrap();
        let journald = Journald::connect(&path).unwrap();
        let sent = 10_000;
        (0..sent).for_each(|_| journald.send(b"early"));

        daemon.set_nonblocking(true).unwrap();
        let receive = || {
            let mut buffer = [0; 200];
            daemon.recv(&mut buffer).ok().map(|size| String::from_utf8_lossy(&buffer[..size]).into_owned())
        };
        let received = std::iter::from_fn(receive).count();
        journald.send(b"late");
        let notice = receive().unwrap();
        assert!(notice.contains(&format!("did not accept some messages count={}\n", sent - received)), "{notice}");
        assert_eq!(receive().unwrap(), "late");
    }

    #[test]
    fn a_text_of_any_length_fits_into_a_datagram() {
        let message = "ä".repeat(1 << 20);
        let entry = Entry { message, fields: Vec::new() }.encode(Level::INFO);
        let (here, there) = UnixDatagram::pair().unwrap();
        assert_eq!(here.send(&entry).unwrap(), entry.len());
        drop(there);
    }
}
