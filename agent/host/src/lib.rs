//! Everything that Blixard does on a single host. This crate does not depend on Raft or gRPC.

mod command;
pub mod console;
pub mod disk_watch;
pub mod fence;
pub mod guest;
pub mod health;
pub mod hypervisor;
pub mod inventory;
pub mod launcher;
pub mod migration;
pub mod net;
pub mod nix;
pub mod relay;
pub mod run_dir;
pub mod shared_storage;
pub mod systemd;
pub mod task_output;
pub mod volumes;
