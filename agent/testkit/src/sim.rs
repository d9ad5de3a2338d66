//! What the seeded simulations share.

pub mod network;
pub mod raft;
pub mod seeds;
