//! Reads what the disk watch service needs from QEMU's command line and monitor.

use std::path::PathBuf;

use serde_json::json;

use crate::volumes::qemu::drives::image_path;
use crate::volumes::qemu::qmp::{Monitor, MonitorError};

/// Returns whether a command line of QEMU declares a disk that the guest can write.
pub fn has_writable_disk(arguments: &[&str]) -> bool {
    let is_read_only = |option: &str| matches!(option, "read-only=on" | "readonly=on" | "media=cdrom");
    arguments.windows(2).any(|pair| match pair[0] {
        "-drive" | "-blockdev" => !pair[1].split(',').any(is_read_only),
        flag => matches!(flag, "-hda" | "-hdb" | "-hdc" | "-hdd"),
    })
}

/// Returns the images for whose lack of space QEMU has paused its guest, relative to QEMU's working directory.
///
/// Returns none for a guest that runs, that a client has paused, or that another I/O error has paused.
pub fn full_images(monitor: &mut Monitor) -> Result<Vec<PathBuf>, MonitorError> {
    if monitor.execute("query-status", &json!({}))?["status"] != "io-error" {
        return Ok(Vec::new());
    }
    let disks = monitor.execute("query-block", &json!({}))?;
    let full = disks.as_array().into_iter().flatten().filter(|disk| disk["io-status"] == "nospace");
    Ok(full.map(|disk| image_path(disk["inserted"]["file"].as_str().unwrap_or_default())).collect())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn only_a_writable_disk_is_watched() {
        let store = "qemu -drive id=store,format=raw,read-only=on,file=/nix/store/a -qmp unix:a";
        for (more, expected) in [
            ("", false),
            ("-drive file=a.iso,media=cdrom", false),
            ("-drive id=vdb,file=data.img,read-only=off", true),
            ("-drive file=data.img", true),
            ("-hda data.img", true),
        ] {
            let line = format!("{store} {more}");
            assert_eq!(has_writable_disk(&line.split(' ').collect::<Vec<_>>()), expected, "{more}");
        }
    }

    fn images(status: &str, io_status: &str, file: &str) -> Vec<PathBuf> {
        let (own, mut qemu) = UnixStream::pair().unwrap();
        let disks = json!([
            { "io-status": "ok", "inserted": { "file": "other.img" } },
            { "io-status": io_status, "inserted": { "file": file } },
        ]);
        writeln!(qemu, "{}", json!({ "QMP": {} })).unwrap();
        for response in [json!({}), json!({ "status": status }), disks] {
            writeln!(qemu, "{}", json!({ "return": response })).unwrap();
        }
        full_images(&mut Monitor::handshake(own, "qmp".into()).unwrap()).unwrap()
    }

    #[test]
    fn only_a_pause_for_lack_of_space_has_full_images() {
        let data = [PathBuf::from("data.img")];
        assert_eq!(images("io-error", "nospace", "data.img"), data);
        let filtered = r#"json:{"driver":"copy-before-write","file":{"driver":"raw","file":{"filename":"data.img"}}}"#;
        assert_eq!(images("io-error", "nospace", filtered), data);
        for (status, io_status) in [("io-error", "failed"), ("paused", "nospace"), ("running", "ok")] {
            assert!(images(status, io_status, "data.img").is_empty(), "{status} {io_status}");
        }
    }
}
