//! Output formats: text, JSON and tables.

#[macro_use]
pub mod terminal;

pub mod error;
pub mod format;
pub mod history;
pub mod json;
pub mod migrations;
pub mod plan;
pub mod releases;
pub mod services;
pub mod status;
pub mod stdout;
pub mod survival;
pub mod table;
pub mod text;
pub mod usage;
pub mod volumes;
pub mod width;
pub mod wrap;
