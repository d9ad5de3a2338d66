//! A notification, and its forms as JSON, as text and as an email.
//!
//! Problems can quote a guest. Each of their texts is therefore made one short, printable line. A title, which goes
//! into headers, consists only of codes and names.

use blixard_model::types::{Hash, TaskId};
use blixard_model::untrusted::abbreviate;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, needs_own_hint};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::alerts::Key;
use super::failovers::FailoverNotice;
use crate::config::notifications::template::{Markup, Placeholder, Template};

/// Maximum number of problems, and of failovers, that a message lists. It counts the others.
const MAX_PROBLEMS: usize = 10;
const MAX_FAILOVERS: usize = 50;
/// Keeps each line below the 998 bytes that an email allows.
const MAX_TEXT_BYTES: usize = 600;
const MAX_TITLE_CHARS: usize = 120;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AlertStatus {
    Firing,
    Resolved,
    /// Something has happened that needs no resolution.
    Event,
    Test,
}

impl AlertStatus {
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
pub struct MessageItem {
    pub key: Key,
    pub severity: String,
    pub message: String,
    pub hint: String,
}

impl MessageItem {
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
        let key = Key { code: code.to_owned(), kind: "cluster".to_owned(), ..Key::default() };
        Self { key, severity: "notice".to_owned(), message, hint: hint.to_owned() }
    }

    fn line(&self, label: &str) -> String {
        format!("{label} {}: {}", self.key.code, self.message)
    }

    fn hint_line(&self, indent: &str) -> Option<String> {
        (!self.hint.is_empty()).then(|| format!("{indent}hint: {}", self.hint))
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
pub struct NotificationMessage {
    /// The same in every attempt to deliver this message.
    pub id: String,
    /// The id of the message that has reported the problem.
    pub incident: String,
    pub status: AlertStatus,
    pub origin: Origin,
    /// The problem that the message is about.
    pub main: MessageItem,
    /// The first of the other problems that the message covers, and the number of all of them.
    pub related: Vec<MessageItem>,
    pub related_count: usize,
    pub failovers: Vec<FailoverNotice>,
    pub failover_count: usize,
    /// The subject's page in the web UI. The host that delivers the message sets it.
    #[serde(skip)]
    pub link: Option<String>,
}

impl NotificationMessage {
    /// `sequence` tells apart the messages with the same origin.
    pub fn new(status: AlertStatus, origin: &Origin, sequence: u64, main: MessageItem) -> Self {
        let Origin { cluster, host, time_ms } = origin;
        let id = id_of(&format!("{cluster} {host} {time_ms} {sequence} {:?}", main.key));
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
            link: None,
        }
    }

    pub fn test(origin: &Origin) -> Self {
        let text = format!("{} can deliver notifications to this target", origin.host);
        Self::new(AlertStatus::Test, origin, 0, MessageItem::about_cluster("test", text, ""))
    }

    /// Returns a message about failovers whose host is not reported itself.
    pub fn failover(origin: &Origin, sequence: u64, failovers: &[FailoverNotice]) -> Self {
        let text = "VMs were restarted, because their host had crashed or lost its lease".to_owned();
        let main = MessageItem::about_cluster("failover", text, "see `blixard events`, and the journal of that host");
        Self::new(AlertStatus::Event, origin, sequence, main).with_failovers(failovers)
    }

    pub fn with_related(self, problems: &[&Problem]) -> Self {
        let related = problems.iter().take(MAX_PROBLEMS - 1).map(|problem| MessageItem::of(problem)).collect();
        Self { related, related_count: problems.len(), ..self }
    }

    pub fn with_failovers(self, failovers: &[FailoverNotice]) -> Self {
        let listed = failovers.iter().take(MAX_FAILOVERS).cloned().collect();
        Self { failovers: listed, failover_count: failovers.len(), ..self }
    }

    /// Returns the notice that a target has refused this message. It repeats no text or name, which may be the cause.
    pub fn refusal_notice(&self) -> Self {
        let text = format!("this target has refused a message ({}, {})", self.main.key.code, self.status.as_str());
        let hint = "unless the message follows, `blixard events` shows it with the receiver's response";
        let main = MessageItem {
            severity: self.main.severity.clone(),
            ..MessageItem::about_cluster("notification-refused", text, hint)
        };
        let id = id_of(&self.id);
        Self { incident: id.clone(), id, ..Self::new(AlertStatus::Event, &self.origin, 0, main) }
    }

    /// Links to the subject's page in the web UI at `web_url`, or else to a list. The routes are those of `ui/main.js`.
    pub fn with_link(self, web_url: Option<&str>) -> Self {
        let Key { kind, name, .. } = &self.main.key;
        let is_routable = (1..=MAX_TITLE_CHARS).contains(&name.len())
            && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        let is_member =
            ![ProblemCode::ServerNotJoined, ProblemCode::ServerNotMember].iter().any(|code| self.main.key.is(*code));
        let page = match (kind.as_str(), self.status) {
            ("host", _) if is_routable && is_member => format!("hosts/{name}"),
            ("instance", _) if is_routable => format!("vms/{name}"),
            // Only a run has a page, and the subject of a named task is its name.
            ("task", _) if name.parse::<TaskId>().is_ok_and(|id| id.to_string() == *name) => format!("tasks/{name}"),
            ("task", _) => "tasks".to_owned(),
            (_, AlertStatus::Firing) => "problems".to_owned(),
            (_, AlertStatus::Event) => "events".to_owned(),
            (_, AlertStatus::Resolved | AlertStatus::Test) => String::new(),
        };
        Self { link: web_url.map(|url| format!("{url}/#/{page}")), ..self }
    }

    /// Returns one line of printable ASCII.
    pub fn title(&self) -> String {
        let Key { code, name, .. } = &self.main.key;
        let prefix = if self.status == AlertStatus::Resolved { "resolved: " } else { "" };
        let subject = if name.is_empty() { String::new() } else { format!(" {name}") };
        let is_safe = |letter: &char| letter.is_ascii_alphanumeric() || " -_.:".contains(*letter);
        let words: String = format!("{prefix}{code}{subject}").chars().filter(is_safe).take(MAX_TITLE_CHARS).collect();
        format!("[Blixard] {words}")
    }

    /// Returns the whole body.
    pub fn text(&self) -> String {
        self.text_within(Markup::Plain, usize::MAX)
    }

    /// Returns the body, cut to `max_bytes`. Its last lines, with the origin and the link, always remain.
    pub fn text_within(&self, markup: Markup, max_bytes: usize) -> String {
        let Origin { cluster, host, time_ms } = &self.origin;
        let time = blixard_proto::state::copy_date(*time_ms);
        let link = self.link.as_ref().map_or_default(|link| format!("{link}\n"));
        let footer = format!("\n\nSeen by {host} in cluster {cluster:.8} at {time}.\n{link}");
        let details = match markup {
            Markup::Plain => self.details(),
            Markup::Markdown => escape_markdown(&self.details()),
        };
        if details.len() + footer.len() <= max_bytes {
            return details + &footer;
        }
        let room = max_bytes.saturating_sub(footer.len() + '…'.len_utf8());
        let end = (0..=room).rfind(|end| details.is_char_boundary(*end)).unwrap_or_default();
        format!("{}…{footer}", &details[..end])
    }

    /// Lists the problems and failovers. Each line starts with our own words, so that none is a command to a mail program.
    fn details(&self) -> String {
        let is_host_loss = self.status == AlertStatus::Firing && self.main.key.is(ProblemCode::HostUnreachable);
        let lines = if is_host_loss { self.host_loss_lines() } else { self.problem_lines() };
        lines.join("\n")
    }

    /// Returns the lost hosts, then the failovers and other effects, and then the hints for the hosts.
    fn host_loss_lines(&self) -> Vec<String> {
        let (hosts, mut effects): (Vec<&MessageItem>, Vec<&MessageItem>) =
            self.items().partition(|item| item.key.is(ProblemCode::HostUnreachable));
        effects.sort_by_key(|effect| effect.key.is(ProblemCode::FailoverFrozen));

        let mut lines: Vec<_> = hosts.iter().map(|host| host.line(&host.severity)).collect();
        lines.extend(self.failover_lines().iter().map(|line| format!("  {line}")));
        for effect in effects {
            lines.push(effect.line("  effect"));
            if needs_own_hint(&effect.key.code) {
                lines.extend(effect.hint_line("    "));
            }
        }
        lines.extend(self.unlisted_line());

        // The hint for a host ends with its removal, so it comes last.
        lines.extend(hosts.iter().filter_map(|host| host.hint_line("  ")));
        lines
    }

    /// Returns each problem, with its hint unless it is resolved, and then the failovers.
    fn problem_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for item in self.items() {
            if self.status == AlertStatus::Resolved {
                lines.push(item.line("resolved"));
            } else {
                lines.push(item.line(&item.severity));
                lines.extend(item.hint_line("  "));
            }
        }
        lines.extend(self.unlisted_line());
        lines.extend(self.failover_lines());
        lines
    }

    /// Returns the listed problems, with the main one first.
    fn items(&self) -> impl Iterator<Item = &MessageItem> {
        std::iter::once(&self.main).chain(&self.related)
    }

    /// Returns the line that counts the problems that are not listed, if there are any.
    fn unlisted_line(&self) -> Option<String> {
        match self.related_count.saturating_sub(self.related.len()) {
            0 => None,
            unlisted => Some(format!("and {unlisted} more problems")),
        }
    }

    fn failover_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        lines.extend(self.failovers.iter().map(|FailoverNotice { instance, from, to }| {
            if from == to {
                format!("failover: {instance} was restarted on {to}")
            } else {
                format!("failover: {instance} from {from} to {to}")
            }
        }));
        if self.failover_count > self.failovers.len() {
            lines.push(format!("and {} more failovers", self.failover_count - self.failovers.len()));
        }
        lines
    }

    /// Returns the body of a webhook; see docs/manual/notifications.md.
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
            "url": self.link,
            "related": self.related.iter().map(MessageItem::json).collect::<Value>(),
            "relatedCount": self.related_count,
            "failovers": self.failovers,
            "failoverCount": self.failover_count,
        });
        for (field, value) in self.main.json().as_object().into_iter().flatten() {
            body[field] = value.clone();
        }
        body
    }

    /// Returns the body of a webhook that has a template.
    pub fn render(&self, template: &Template) -> Value {
        let fields = self.json();
        template.render(|placeholder| match placeholder {
            Placeholder::Field { pointer } => {
                fields.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
            }
            Placeholder::Text { markup, max_bytes } => self.text_within(markup, max_bytes),
        })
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

fn id_of(seed: &str) -> String {
    Hash::of(seed.as_bytes()).to_string()[..32].to_owned()
}

/// Puts a backslash before each punctuation mark, which Markdown then shows as it is.
fn escape_markdown(text: &str) -> String {
    text.chars().flat_map(|letter| letter.is_ascii_punctuation().then_some('\\').into_iter().chain([letter])).collect()
}

fn printable(text: &str) -> String {
    abbreviate(text, MAX_TEXT_BYTES)
}

#[cfg(test)]
pub mod tests {
    use blixard_proto::problem::Subject;

    use super::*;

    pub const HOSTILE: &str = "\"\r\nBcc: x\n.\n~!id\nurl = \"http://[::1]\"\n\u{1b}[2J\u{202e} $(id) \\ \0 é {{id}} [a](b) <!here> @everyone";

    pub fn origin() -> Origin {
        Origin { cluster: "0123456789abcdef".to_owned(), host: "alpha".to_owned(), time_ms: 1_800_000_000_000 }
    }

    /// Returns a message in which every text of the problem is hostile and long.
    pub fn hostile() -> NotificationMessage {
        let text = HOSTILE.repeat(100);
        let problem = Problem::new(ProblemCode::TaskStuck, Subject::Task(&text), &text, &text);
        NotificationMessage::new(AlertStatus::Firing, &origin(), 1, MessageItem::of(&problem))
            .with_related(&[&problem; 30])
    }

    #[test]
    fn a_message_links_to_the_page_of_its_subject() {
        for (status, subject, page) in [
            (AlertStatus::Firing, Subject::Host("beta"), "hosts/beta"),
            (AlertStatus::Resolved, Subject::Instance("web-0"), "vms/web-0"),
            (AlertStatus::Event, Subject::Task("nightly"), "tasks"),
            (AlertStatus::Event, Subject::Task("task-7"), "tasks/task-7"),
            (AlertStatus::Firing, Subject::Instance("../x"), "problems"),
            (AlertStatus::Firing, Subject::Vm("web"), "problems"),
            (AlertStatus::Event, Subject::Cluster, "events"),
        ] {
            let item = MessageItem::of(&Problem::new(ProblemCode::TaskStuck, subject, "", ""));
            let message = NotificationMessage::new(status, &origin(), 1, item).with_link(Some("https://example.org"));
            let link = format!("https://example.org/#/{page}");
            assert_eq!(message.json()["url"], link);
            assert_eq!(message.email().lines().last().unwrap(), link);
        }
        let item = MessageItem::of(&Problem::new(ProblemCode::ServerNotJoined, Subject::Host("gamma"), "", ""));
        assert_eq!(
            NotificationMessage::new(AlertStatus::Firing, &origin(), 1, item).with_link(Some("")).link.unwrap(),
            "/#/problems"
        );
    }

    #[test]
    fn text_in_a_template_stays_text() {
        let message = hostile();
        let template = json!({ "a": ["<{{message}}|{{ subject }}>", 1, null], "b": "{{status}}{{url}}" });
        let quoted = format!("<{}|{}>", message.main.message, message.main.key.name);
        assert!(quoted.contains("{{id}}") && quoted.contains('"'));
        let rendered = message.render(&template.to_string().try_into().unwrap());
        assert_eq!(rendered, json!({ "a": [quoted, 1, null], "b": "firing" }));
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
            assert!(!line.contains(blixard_model::untrusted::is_control), "{line}");
        }
    }
}
