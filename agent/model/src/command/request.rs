//! Request metadata of a command: the client, the user and the trace.

use serde::{Deserialize, Serialize};

use crate::format;
use crate::types::{ClientId, InstanceId, NodeName, VmName};

/// Identifies a client's request, so that the state can deduplicate retries.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RequestIdentity {
    pub client: ClientId,
    /// The client's sequence number for this request.
    pub sequence: u64,
    /// The client no longer waits for responses to requests below this sequence number.
    pub acknowledged: u64,
    /// The last log index at which the request may be applied.
    pub until: u64,
    /// The user action to audit; `None` if a host sends the request on its own.
    #[serde(default, with = "format::since_6")]
    pub action: Option<Box<AuditAction>>,
    /// The trace that the resulting unit changes belong to.
    #[serde(default, with = "format::since_6")]
    pub trace: Option<TraceParent>,
}

impl RequestIdentity {
    /// Creates a request without an audit action or a trace.
    pub const fn new(client: ClientId, sequence: u64, answered: u64, until: u64) -> Self {
        Self { client, sequence, acknowledged: answered, until, action: None, trace: None }
    }
}

/// A user action, as recorded in events. The receiving host writes the text, because text from `apply` is frozen.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AuditAction {
    /// A user name or a host account, such as `root@alpha`.
    pub user: String,
    /// The action, such as `drain alpha`.
    pub description: String,
    pub instance: Option<InstanceId>,
    pub vm: Option<VmName>,
    pub node: Option<NodeName>,
}

/// A span, identified by its W3C Trace Context IDs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TraceParent {
    pub trace: [u8; 16],
    pub span: [u8; 8],
}
