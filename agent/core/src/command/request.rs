//! The request behind a command: its client, and the person who has asked for it.

use serde::{Deserialize, Serialize};

use crate::format;
use crate::types::{ClientId, InstanceId, Level, NodeName, VmName};

/// A client's request: the state recognises it when it comes again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Request {
    pub client: ClientId,
    /// Counts the client's requests.
    pub sequence: u64,
    /// The client waits for no answer to a request below this number any more.
    pub answered: u64,
    /// The last log index at which it may be carried out.
    pub until: u64,
    /// Nothing where a host asks by itself.
    #[serde(default, with = "format::since_6")]
    pub deed: Option<Box<Deed>>,
    /// The trace that the changes of units are to be part of.
    #[serde(default, with = "format::since_6")]
    pub trace: Option<TraceParent>,
}

impl Request {
    /// A request that no person has asked for.
    pub const fn new(client: ClientId, sequence: u64, answered: u64, until: u64) -> Self {
        Self { client, sequence, answered, until, deed: None, trace: None }
    }
}

/// A person's order, as the events tell it. The host that was asked writes the words: those of `apply` could never change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Deed {
    /// A user, or an account of a host, such as `root@alpha`.
    pub person: String,
    /// The order, such as `drain alpha`.
    pub words: String,
    pub instance: Option<InstanceId>,
    pub vm: Option<VmName>,
    pub node: Option<NodeName>,
}

impl Deed {
    /// The level from which a request may have a deed, or a trace.
    pub const SINCE: Level = Level(6);
}

/// A span of a trace, by the ids of W3C Trace Context.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TraceParent {
    pub trace: [u8; 16],
    pub span: [u8; 8],
}
