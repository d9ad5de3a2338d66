//! What a change or a failure would do, before it happens.

pub mod forecast;
pub mod plan;
pub mod reach;
pub mod rollback;
