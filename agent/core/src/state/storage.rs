//! Storage state: volumes and the files that guests save.

mod saved_files;
pub(super) mod volumes;
