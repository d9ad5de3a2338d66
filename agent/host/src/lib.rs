//! The units, guests and volumes of a single host. This crate depends on neither the replicated state, Raft nor gRPC.

pub mod account;
pub mod backup;
pub mod console;
pub mod fence;
pub mod files;
pub mod guest;
pub mod guest_monitor;
pub mod health;
pub mod hypervisor;
pub mod import;
pub mod inventory;
pub mod launcher;
mod memory_events;
pub mod migration;
pub mod net;
pub mod nix;
mod process;
pub mod relay;
pub mod requirements;
pub mod run_dir;
pub mod runner;
pub mod shared_storage;
pub mod shell;
pub mod systemd;
pub mod task_output;
pub mod trial;
pub mod volumes;
