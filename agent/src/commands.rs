//! The user-facing commands, one module for each command group. They parse arguments, call the agent and print.

pub mod backup;
pub mod check;
pub mod cluster;
pub mod console;
pub mod doctor;
pub mod events;
pub mod fit;
pub mod logs;
pub mod manifest;
pub mod manual;
pub mod node;
mod offline;
pub mod rebalance;
pub mod rollout;
pub mod shutdown;
pub mod ssh;
pub mod status;
pub mod task;
pub mod token;
pub mod top;
pub mod user;
pub mod vm;
pub mod volume;
pub mod web;
pub mod what_if;
