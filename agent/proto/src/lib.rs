//! The gRPC protocols of Blixard. The generated code is committed, so a build needs no protobuf compiler.

pub mod api;
pub mod client;
pub mod compat;
pub mod long_poll;
pub mod problem;
pub mod rpc;
pub mod state;

/// The protocol between hosts, generated from `peer.proto`.
#[allow(clippy::all, clippy::pedantic, reason = "generated code")]
pub mod peer {
    include!("../generated/blixard.peer.v1.rs");
}
