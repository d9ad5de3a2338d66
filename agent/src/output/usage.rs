//! The resource usage of an instance, as text and JSON output receive it.

use blixard_proto::api as proto;

/// An instance's usage, or why it is unavailable. `None` if the instance is not running or its host was not queried.
pub type InstanceUsage = Option<Result<proto::MeasureReply, String>>;

/// What `blixard vm show` adds to the status of an instance.
pub struct InstanceDetails {
    pub usage: InstanceUsage,
    /// Unix time in milliseconds.
    pub last_backup: Option<u64>,
    /// Lists only this instance as running another release, if it does.
    pub releases: proto::VmReleases,
}
