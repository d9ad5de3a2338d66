//! The agent, which connects the cluster to this host and serves the API, the web UI and metrics.

pub mod agent;
pub mod amendment;
pub mod api;
pub mod author_note;
pub mod config;
mod disk_task;
pub mod doctor;
pub mod enrollment;
pub mod history;
mod host_report;
pub mod http_listener;
mod manifest_upload;
mod metrics;
mod network;
pub mod new_volumes;
mod notifications;
pub mod power_off;
pub mod reconciler;
pub mod telemetry;
pub mod usage;
pub mod vm_start;
pub mod volume_jobs;
pub mod web;
