//! What a request passes before it reaches its handler.

pub(crate) mod audit;
pub(super) mod auth;
pub(super) mod caller;
pub(crate) mod concurrency;
pub mod permissions;
pub(super) mod redaction;
pub(super) mod routing;
pub mod scope;
