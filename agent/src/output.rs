//! Output formats: text, JSON and tables.

pub mod error;
pub mod json;
pub mod stdout;
pub mod table;
pub mod text;
pub mod usage;
