//! Replication between hosts: the Raft log and state store, PKI, the peer transport, and the event loops of servers and workers.

pub mod pki;
pub mod server;
pub mod store;
pub mod transport;
pub mod wal;
pub mod worker;
