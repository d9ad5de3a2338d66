//! Hidden commands that systemd units and the NixOS activation script run.

pub mod activation;
pub mod fence;
pub mod gate;
pub mod relay;
pub mod scheduled_task;
pub mod shutdown_drain;
mod shutdown_guests;
pub mod volume_job;
