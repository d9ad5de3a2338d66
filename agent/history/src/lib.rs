//! Histories of requests and responses for linearizability checking: JSON lines, timestamped by a single clock.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Value of a register. A register is a CLI-created VM that fits on no host, so only the clients change it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Value {
    /// A number unique to one write.
    pub content: u64,
    /// Whether the VM's desired state is running.
    pub running: bool,
}

/// Contents of a register. `None` if no VM has the register's name.
pub type Cell = Option<Value>;

/// The precondition of a put: whether the register must already exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Presence {
    Absent,
    Present,
}

/// A change to a register.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    Put { value: Value, must: Option<Presence> },
    SetRunning { running: bool },
    Remove,
}

/// A client request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    Change {
        register: String,
        change: Change,
    },
    /// Reads all listed registers atomically.
    Read {
        registers: Vec<String>,
    },
}

/// A response to a client. Without one, a change may have been applied, may still be, or may never be.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Response {
    /// Applied at this log index.
    Done { index: u64 },
    /// Rejected because of the register's value, with the log index if the response includes one.
    Refused { index: Option<u64> },
    /// The registers' values, with the applied index at the time of the read if the response includes one.
    Cells { index: Option<u64>, cells: Vec<Cell> },
    /// The change was not applied and never will be.
    Nothing,
}

/// A line of the history file. Times are `CLOCK_MONOTONIC` nanoseconds.
#[derive(Serialize, Deserialize)]
enum Line {
    #[serde(rename = "Asked")]
    Call {
        id: u64,
        client: u32,
        at: u64,
        #[serde(rename = "ask")]
        request: Request,
    },
    #[serde(rename = "Answered")]
    Return {
        id: u64,
        at: u64,
        #[serde(rename = "answer")]
        response: Response,
    },
}

/// A request and its responses. A retried request can have several responses.
#[derive(Clone, Debug)]
pub struct Operation {
    pub id: u64,
    pub client: u32,
    pub called: u64,
    /// Time of the first response.
    pub returned: Option<u64>,
    pub request: Request,
    pub responses: Vec<Response>,
}

impl Change {
    /// Returns the register's value after this change, or `None` if the change is rejected.
    pub fn apply_to(self, before: Cell) -> Option<Cell> {
        match self {
            Self::Put { must: Some(Presence::Absent), .. } if before.is_some() => None,
            Self::Put { must: Some(Presence::Present), .. } if before.is_none() => None,
            Self::Put { value, .. } => Some(Some(value)),
            Self::SetRunning { running } => before.map(|value| Some(Value { running, ..value })),
            Self::Remove => before.map(|_| None),
        }
    }
}

impl Operation {
    pub fn response(&self) -> Option<&Response> {
        self.responses.first()
    }

    /// Returns the log index in the response.
    pub fn index(&self) -> Option<u64> {
        match self.response()? {
            Response::Done { index } => Some(*index),
            Response::Refused { index } | Response::Cells { index, .. } => *index,
            Response::Nothing => None,
        }
    }

    /// Returns the registers that the operation accesses.
    pub fn registers(&self) -> &[String] {
        match &self.request {
            Request::Change { register, .. } => std::slice::from_ref(register),
            Request::Read { registers } => registers,
        }
    }

    /// Returns a copy in which a read is restricted to `register`.
    #[must_use]
    pub fn narrowed(&self, register: &str) -> Self {
        let mut narrow = self.clone();
        let at = self.registers().iter().position(|own| own == register);
        if let (Some(at), Request::Read { registers }) = (at, &mut narrow.request) {
            *registers = vec![register.to_owned()];
            for response in &mut narrow.responses {
                if let Response::Cells { cells, .. } = response {
                    *cells = cells.get(at).copied().into_iter().collect();
                }
            }
        }
        narrow
    }

    /// Returns the operation's effect on `register`, or the value read from it.
    pub fn in_register(&self, register: &str) -> Option<Observation> {
        let at = self.registers().iter().position(|own| own == register)?;
        match (&self.request, self.response()) {
            (Request::Change { change, .. }, Some(Response::Done { .. })) => Some(Observation::Changed(*change)),
            (Request::Change { change, .. }, Some(Response::Refused { .. })) => Some(Observation::Refused(*change)),
            (Request::Change { change, .. }, None) => Some(Observation::Unknown(*change)),
            (Request::Read { .. }, Some(Response::Cells { cells, .. })) => Some(Observation::Read(*cells.get(at)?)),
            _ => None,
        }
    }
}

/// What one operation reveals about one register.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Observation {
    Changed(Change),
    Refused(Change),
    /// The outcome of the change is unknown.
    Unknown(Change),
    Read(Cell),
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = |nanos: u64| format!("{}.{:03}", nanos / 1_000_000, nanos / 1_000 % 1_000);
        let end = self.returned.map_or_else(|| "…".to_owned(), millis);
        write!(f, "[{} – {end} ms] client {}: ", millis(self.called), self.client)?;
        match (&self.request, self.response()) {
            (Request::Read { registers }, Some(Response::Cells { index, cells })) => {
                let held =
                    registers.iter().zip(cells).map(|(register, cell)| format!("{register} = {}", DisplayCell(*cell)));
                write!(f, "read {}", held.collect::<Vec<_>>().join(", "))?;
                index.map_or(Ok(()), |index| write!(f, ", as of entry {index}"))
            }
            (Request::Read { registers }, _) => write!(f, "read {}: no response", registers.join(", ")),
            (Request::Change { register, change }, response) => {
                write!(f, "{register}: {}: ", DisplayChange(*change))?;
                match response {
                    Some(Response::Done { index }) => write!(f, "done as entry {index}"),
                    Some(Response::Refused { index: Some(index) }) => write!(f, "refused as entry {index}"),
                    Some(Response::Refused { index: None }) => write!(f, "refused"),
                    Some(Response::Nothing) => write!(f, "not done"),
                    Some(Response::Cells { .. }) | None => write!(f, "outcome unknown"),
                }
            }
        }
    }
}

/// Formats a [`Cell`] for display.
pub struct DisplayCell(pub Cell);

impl fmt::Display for DisplayCell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            None => write!(f, "nothing"),
            Some(Value { content, running }) => write!(f, "{content} {}", if running { "started" } else { "stopped" }),
        }
    }
}

struct DisplayChange(Change);

impl fmt::Display for DisplayChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Change::Put { value, must: Some(Presence::Absent) } => write!(f, "make {}", DisplayCell(Some(value))),
            Change::Put { value, must: Some(Presence::Present) } => {
                write!(f, "replace by {}", DisplayCell(Some(value)))
            }
            Change::Put { value, must: None } => write!(f, "put {}", DisplayCell(Some(value))),
            Change::SetRunning { running: true } => write!(f, "start"),
            Change::SetRunning { running: false } => write!(f, "stop"),
            Change::Remove => write!(f, "remove"),
        }
    }
}

/// Appends to a history file.
pub struct Recorder {
    file: Mutex<File>,
    next: AtomicU64,
}

impl Recorder {
    /// Opens the file for appending. Its existing operations must have ids below `next`.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn append(path: &Path, next: u64) -> std::io::Result<Self> {
        let file = File::options().create(true).append(true).open(path)?;
        Ok(Self { file: Mutex::new(file), next: AtomicU64::new(next) })
    }

    /// Returns a new, unique operation id.
    pub fn next_id(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Records a request. Call this before sending it.
    pub fn record_request(&self, id: u64, client: u32, request: &Request) {
        self.write(&Line::Call { id, client, at: now(), request: request.clone() });
    }

    /// Records a response. Call this after receiving it.
    pub fn record_response(&self, id: u64, response: Response) {
        self.write(&Line::Return { id, at: now(), response });
    }

    fn write(&self, line: &Line) {
        let mut text = serde_json::to_string(line).expect("a line has only text and numbers");
        text.push('\n');
        let mut file = self.file.lock().expect("nothing panics while it holds this lock");
        file.write_all(text.as_bytes()).expect("the history file is writable");
    }
}

fn now() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    let seconds = u64::try_from(now.tv_sec);
    let nanos = u64::try_from(now.tv_nsec);
    seconds.expect("the monotonic clock is not negative") * 1_000_000_000
        + nanos.expect("the nanoseconds are not negative")
}

/// Reads the operations of a history, sorted by call time.
///
/// # Errors
/// Returns a message for the user if the file is unreadable or malformed.
pub fn read(path: &Path) -> Result<Vec<Operation>, String> {
    let failed = |what: String| format!("cannot read the history {}: {what}", path.display());
    let file = File::open(path).map_err(|error| failed(error.to_string()))?;
    let mut operations = BTreeMap::new();
    for (number, line) in (1..).zip(BufReader::new(file).lines()) {
        let line = line.map_err(|error| failed(error.to_string()))?;
        let line = serde_json::from_str(&line).map_err(|error| failed(format!("line {number}: {error}")))?;
        match line {
            Line::Call { id, client, at, request } => {
                operations
                    .insert(id, Operation { id, client, called: at, returned: None, request, responses: Vec::new() });
            }
            Line::Return { id, at, response } => {
                let operation: &mut Operation = operations
                    .get_mut(&id)
                    .ok_or_else(|| failed(format!("line {number}: response without a request")))?;
                operation.returned.get_or_insert(at);
                operation.responses.push(response);
            }
        }
    }
    let mut operations: Vec<_> = operations.into_values().collect();
    operations.sort_by_key(|operation| operation.called);
    Ok(operations)
}
