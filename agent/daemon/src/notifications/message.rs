//! A notification, and its forms as JSON, as text and as an email.
//!
//! Problems can quote a guest. Each of their texts is therefore made one short, printable line. A title, which goes
//! into headers, consists only of codes and names.

use std::fmt::Write as _;

use blixard_core::types::Hash;
use blixard_core::untrusted::abbreviate;
use blixard_proto::api::Problem;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::alerts::Key;
use super::failovers::Failover;

/// Maximum number of problems, and of failovers, that a message lists. It counts the others.
const MAX_PROBLEMS: usize = 10;
const MAX_FAILOVERS: usize = 50;
/// Keeps each line below the 998 bytes that an email allows.
const MAX_TEXT_BYTES: usize = 600;
const MAX_TITLE_CHARS: usize = 120;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Firing,
    Resolved,
    /// Something has happened that needs no resolution.
    Event,
    Test,
}

impl Status {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Firing => "firing",
            Self::Resolved => "resolved",
            Self::Event => "event",
            Self::Test => "test",
        }
    }
}

/// Where and when a message is created.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Origin {
    pub cluster: String,
    pub host: String,
    pub time_ms: u64,
}

/// A problem as a message has it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Item {
    pub key: Key,
    pub severity: String,
    pub message: String,
    pub hint: String,
}

impl Item {
    pub fn of(problem: &Problem) -> Self {
        let key = Key::of(problem);
        Self {
            key: Key { name: printable(&key.name), ..key },
            severity: problem.severity.clone(),
            message: printable(&problem.message),
            hint: printable(&problem.hint),
        }
    }

    fn about_cluster(code: &str, message: String, hint: &str) -> Self {
        let key = Key { code: code.to_owned(), kind: "cluster".to_owned(), name: String::new() };
        Self { key, severity: "notice".to_owned(), message, hint: hint.to_owned() }
    }

    fn json(&self) -> Value {
        json!({
            "code": self.key.code,
            "severity": self.severity,
            "subject": { "kind": self.key.kind, "name": self.key.name },
            "message": self.message,
            "hint": self.hint,
        })
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Message {
    /// The same in every attempt to deliver this message.
    pub id: String,
    /// The id of the message that has reported the problem.
    pub incident: String,
    pub status: Status,
    pub origin: Origin,
    /// The problem that the message is about.
    pub main: Item,
    /// The first of the other problems that the message covers, and the number of all of them.
    pub related: Vec<Item>,
    pub related_count: usize,
    pub failovers: Vec<Failover>,
    pub failover_count: usize,
}

impl Message {
    /// `sequence` tells apart the messages with the same origin.
    pub fn new(status: Status, origin: &Origin, sequence: u64, main: Item) -> Self {
        let Origin { cluster, host, time_ms } = origin;
        let seed = format!("{cluster} {host} {time_ms} {sequence} {:?}", main.key);
        let id = Hash::of(seed.as_bytes()).to_string()[..32].to_owned();
        Self {
            incident: id.clone(),
            id,
            status,
            origin: origin.clone(),
            main,
            related: Vec::new(),
            related_count: 0,
            failovers: Vec::new(),
            failover_count: 0,
        }
    }

    pub fn test(origin: &Origin) -> Self {
        let text = format!("{} can deliver notifications to this target", origin.host);
        Self::new(Status::Test, origin, 0, Item::about_cluster("test", text, ""))
    }

    /// Returns a message about failovers whose host is not reported itself.
    pub fn failover(origin: &Origin, sequence: u64, failovers: &[Failover]) -> Self {
        let text = "VMs were restarted, because their host had crashed or lost its lease".to_owned();
        let main = Item::about_cluster("failover", text, "see `blixard events`, and the journal of that host");
        Self::new(Status::Event, origin, sequence, main).with_failovers(failovers)
    }

    pub fn with_related(self, problems: &[&Problem]) -> Self {
        let related = problems.iter().take(MAX_PROBLEMS - 1).map(|problem| Item::of(problem)).collect();
        Self { related, related_count: problems.len(), ..self }
    }

    pub fn with_failovers(self, failovers: &[Failover]) -> Self {
        let listed = failovers.iter().take(MAX_FAILOVERS).cloned().collect();
        Self { failovers: listed, failover_count: failovers.len(), ..self }
    }

    /// Returns one line of printable ASCII.
    pub fn title(&self) -> String {
        let Key { code, name, .. } = &self.main.key;
        let prefix = if self.status == Status::Resolved { "resolved: " } else { "" };
        let subject = if name.is_empty() { String::new() } else { format!(" {name}") };
        let is_safe = |letter: &char| letter.is_ascii_alphanumeric() || " -_.:".contains(*letter);
        let words: String = format!("{prefix}{code}{subject}").chars().filter(is_safe).take(MAX_TITLE_CHARS).collect();
        format!("[Blixard] {words}")
    }

    /// Returns the body. Each line starts with our own words, so that none can be a command to a mail program.
    pub fn text(&self) -> String {
        let mut lines = Vec::new();
        for item in std::iter::once(&self.main).chain(&self.related) {
            let label = if self.status == Status::Resolved { "resolved" } else { &item.severity };
            lines.push(format!("{label} {}: {}", item.key.code, item.message));
            if !item.hint.is_empty() && self.status != Status::Resolved {
                lines.push(format!("  hint: {}", item.hint));
            }
        }
        if self.related_count > self.related.len() {
            lines.push(format!("and {} more problems", self.related_count - self.related.len()));
        }
        lines.extend(self.failovers.iter().map(|Failover { instance, from, to }| {
            if from == to {
                format!("failover: {instance} was restarted on {to}")
            } else {
                format!("failover: {instance} from {from} to {to}")
            }
        }));
        if self.failover_count > self.failovers.len() {
            lines.push(format!("and {} more failovers", self.failover_count - self.failovers.len()));
        }
        let Origin { cluster, host, time_ms } = &self.origin;
        let mut text = lines.join("\n");
        let time = blixard_proto::state::copy_date(*time_ms);
        let _ = write!(text, "\n\nSeen by {host} in cluster {cluster:.8} at {time}.\n");
        text
    }

    /// Returns the body of a webhook; see docs/reference/notifications.md.
    pub fn json(&self) -> Value {
        let mut body = json!({
            "id": self.id,
            "incident": self.incident,
            "status": self.status,
            "cluster": self.origin.cluster,
            "host": self.origin.host,
            "time": self.origin.time_ms,
            "title": self.title(),
            "text": self.text(),
            "related": self.related.iter().map(Item::json).collect::<Value>(),
            "relatedCount": self.related_count,
            "failovers": self.failovers,
            "failoverCount": self.failover_count,
        });
        for (field, value) in self.main.json().as_object().into_iter().flatten() {
            body[field] = value.clone();
        }
        body
    }

    /// Returns the message in the form that sendmail reads. A resolution is a reply to its problem.
    pub fn email(&self) -> String {
        let Self { id, incident, .. } = self;
        let reply = if id == incident { String::new() } else { format!("In-Reply-To: <{incident}@blixard.invalid>\n") };
        format!(
            "Subject: {}\nMessage-ID: <{id}@blixard.invalid>\n{reply}Auto-Submitted: auto-generated\nMIME-Version: 1.0\n\
             Content-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\n{}",
            self.title(),
            self.text()
        )
    }
}

fn printable(text: &str) -> String {
    abbreviate(text, MAX_TEXT_BYTES)
}

#[cfg(test)]
pub mod tests {
    use blixard_proto::problem::{ProblemCode, Subject};

    use super::*;

    pub const HOSTILE: &str = "\"\r\nBcc: x\n.\n~!id\nurl = \"http://[::1]\"\n\u{1b}[2J\u{202e} $(id) \\ \0 é";

    pub fn origin() -> Origin {
        Origin { cluster: "0123456789abcdef".to_owned(), host: "alpha".to_owned(), time_ms: 1_800_000_000_000 }
    }

    /// Returns a message in which every text of the problem is hostile and long.
    pub fn hostile() -> Message {
        let text = HOSTILE.repeat(100);
        let problem = Problem::new(ProblemCode::TaskStuck, Subject::Task(&text), &text, &text);
        Message::new(Status::Firing, &origin(), 1, Item::of(&problem)).with_related(&[&problem; 30])
    }

    #[test]
    fn the_text_of_a_guest_adds_no_header_and_no_line() {
        let message = hostile();
        assert!(
            message.title().bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ') && message.title().len() < 140
        );
        let email = message.email();
        let (headers, body) = email.split_once("\n\n").unwrap();
        assert_eq!(headers.lines().count(), 6, "{headers}");
        let starts =
            ["error task-stuck: ", "  hint: ", "and 21 more problems", "Seen by alpha in cluster 01234567 at 2027"];
        for line in body.lines().filter(|line| !line.is_empty()) {
            assert!(starts.iter().any(|start| line.starts_with(start)) && line.len() < 998, "{line}");
            assert!(!line.contains(blixard_core::untrusted::is_control), "{line}");
        }
    }
}
