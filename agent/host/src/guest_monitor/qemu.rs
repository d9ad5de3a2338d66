//! Queries QEMU for the errors of a guest's disks.

use std::path::PathBuf;

use serde_json::{Value, json};

use crate::hypervisor::drives::image_path;
use crate::hypervisor::qmp::{Monitor, MonitorError, all};

/// Why a write has failed, as far as QEMU can tell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    NoSpace,
    Other,
}

/// Returns the images for whose errors QEMU has paused its guest, relative to QEMU's working directory.
pub fn stalled_images(monitor: &mut Monitor) -> Result<Vec<(PathBuf, Cause)>, MonitorError> {
    if monitor.execute("query-status", &json!({}))?["status"] != "io-error" {
        return Ok(Vec::new());
    }
    let disks = monitor.execute("query-block", &json!({}))?;
    let stalled = |disk: &Value| match disk["io-status"].as_str()? {
        "nospace" => Some((image_of(disk), Cause::NoSpace)),
        "failed" => Some((image_of(disk), Cause::Other)),
        _ => None,
    };
    Ok(all(&disks).filter_map(stalled).collect())
}

/// Returns the writable image with the most failed requests, and their number on all writable images, if any has failed.
/// `statistics` is the response to `query-blockstats`.
pub fn failed_requests(monitor: &mut Monitor, statistics: &Value) -> Result<Option<(PathBuf, u64)>, MonitorError> {
    let failing: Vec<_> = all(statistics).filter(|device| failures_of(device) > 0).collect();
    if failing.is_empty() {
        return Ok(None);
    }

    let disks = monitor.execute("query-block", &json!({}))?;
    let mut images = Vec::new();
    let mut total: u64 = 0;
    for device in failing {
        let disk = all(&disks).find(|disk| disk["device"] == device["device"] && disk["qdev"] == device["qdev"]);
        // A guest can cause failures by writing to a read-only disk, so only writable disks count.
        if let Some(disk) = disk
            && disk["inserted"]["ro"] == false
        {
            let failures = failures_of(device);
            images.push((image_of(disk), failures));
            total = total.saturating_add(failures);
        }
    }

    let worst = images.into_iter().max_by_key(|(_, failures)| *failures);
    Ok(worst.map(|(image, _)| (image, total)))
}

/// Returns the number of failed requests of one device in the response to `query-blockstats`.
fn failures_of(device: &Value) -> u64 {
    let counters = ["failed_rd_operations", "failed_wr_operations", "failed_flush_operations"];
    counters.iter().filter_map(|counter| device["stats"][counter].as_u64()).fold(0, u64::saturating_add)
}

pub fn image_of(disk: &Value) -> PathBuf {
    image_path(disk["inserted"]["file"].as_str().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hypervisor::qmp::tests::scripted;

    fn images(status: &str, io_status: &str, file: &str) -> Vec<(PathBuf, Cause)> {
        let disks = json!([
            { "io-status": "ok", "inserted": { "file": "other.img" } },
            { "io-status": io_status, "inserted": { "file": file } },
        ]);
        stalled_images(&mut scripted(&[json!({ "status": status }), disks]).0).unwrap()
    }

    #[test]
    fn only_a_pause_for_an_error_has_stalled_images() {
        let data = |cause| [(PathBuf::from("data.img"), cause)];
        assert_eq!(images("io-error", "nospace", "data.img"), data(Cause::NoSpace));
        assert_eq!(images("io-error", "failed", "data.img"), data(Cause::Other));
        let filtered = r#"json:{"driver":"copy-before-write","file":{"driver":"raw","file":{"filename":"data.img"}}}"#;
        assert_eq!(images("io-error", "nospace", filtered), data(Cause::NoSpace));
        for (status, io_status) in [("paused", "nospace"), ("running", "ok")] {
            assert!(images(status, io_status, "data.img").is_empty(), "{status} {io_status}");
        }
    }

    #[test]
    fn only_the_failed_requests_of_writable_disks_count() {
        let failed = |reads: u64| {
            let statistics = json!([
                { "device": "store", "stats": { "failed_wr_operations": 9 } },
                { "device": "vdb", "stats": { "failed_rd_operations": reads, "invalid_wr_operations": 4 } },
            ]);
            let disks = json!([
                { "device": "store", "inserted": { "file": "/nix/store/a", "ro": true } },
                { "device": "vdb", "inserted": { "file": "data.img", "ro": false } },
            ]);
            failed_requests(&mut scripted(&[disks]).0, &statistics).unwrap()
        };
        assert_eq!([0, 2].map(failed), [None, Some(("data.img".into(), 2))]);
    }
}
