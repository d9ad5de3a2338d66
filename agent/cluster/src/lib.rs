//! Replication between hosts: the WAL and state store, PKI, the peer transport, and the server and worker event loops.

pub mod latency;
pub mod pki;
pub mod server;
pub mod store;
pub mod transport;
pub mod wal;
pub mod worker;
