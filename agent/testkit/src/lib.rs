//! Support code that several test programs and the fuzz targets share.

pub mod fuzz;
pub mod log_image;
pub mod random;
pub mod samples;
pub mod seeds;
