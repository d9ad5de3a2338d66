//! Support code that several test programs and the fuzz targets share.

#![allow(clippy::missing_errors_doc, reason = "errors here only fail a test")]

pub mod fixture;
pub mod fuzz;
pub mod generated;
pub mod log_image;
pub mod random;
pub mod samples;
pub mod sim;
pub mod skip;

#[cfg(feature = "cluster")]
pub mod faulty_disk;

#[cfg(feature = "machine")]
pub mod address;
#[cfg(feature = "machine")]
pub mod bench_report;
#[cfg(feature = "machine")]
pub mod machine_load;

#[cfg(feature = "agents")]
pub mod agents;
#[cfg(feature = "agents")]
pub mod channel;
#[cfg(feature = "agents")]
pub mod client;
#[cfg(feature = "agents")]
pub mod fake_units;
#[cfg(feature = "agents")]
pub mod member;
#[cfg(feature = "agents")]
pub mod process;
#[cfg(feature = "agents")]
pub mod vm;
#[cfg(feature = "agents")]
pub mod wrapper;
