//! The resource usage of an instance, as text and JSON output receive it.

use blixard_proto::api as proto;

/// How much an instance uses, or why that isn't known; nothing where it doesn't run, or its host isn't asked.
pub type Uses = Option<Result<proto::MeasureReply, String>>;
