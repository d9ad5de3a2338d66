//! The disks of a running QEMU whose images are in its working directory.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::qmp::{Monitor, MonitorError, all};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Drive {
    /// The name of the image file.
    pub image: String,
    /// The name of the drive, or of its top block node if it has none.
    pub device: String,
    /// The block node that reads and writes the file. Unlike the top node, it is not reserved by a mirror job.
    pub file_node: Option<String>,
    pub format: String,
    /// The size that the guest sees.
    pub bytes: u64,
    pub is_read_only: bool,
}

/// Returns the disks whose images are directly in `directory`. All others belong to the host.
///
/// # Errors
/// QEMU does not respond or refuses.
pub fn list(monitor: &mut Monitor, directory: &Path) -> Result<Vec<Drive>, MonitorError> {
    let nodes = monitor.execute("query-named-block-nodes", &json!({ "flat": true }))?;
    let disks = monitor.execute("query-block", &json!({}))?;
    Ok(all(&disks).filter_map(|disk| parse_drive(disk, &nodes, directory)).collect())
}

/// Parses one disk in the response to `query-block`. Returns `None` unless it has an image directly in `directory`.
fn parse_drive(disk: &Value, nodes: &Value, directory: &Path) -> Option<Drive> {
    let inserted = disk.get("inserted")?;
    let file = image_path(inserted["file"].as_str()?);
    let path = directory.join(&file);
    if path.parent() != Some(directory) {
        return None;
    }

    let file_node =
        nodes.as_array()?.iter().find(|node| node["drv"] == "file" && node["file"].as_str() == file.to_str());
    let device = disk["device"].as_str().filter(|name| !name.is_empty());
    Some(Drive {
        image: path.file_name()?.to_str()?.to_owned(),
        device: device.or(inserted["node-name"].as_str())?.to_owned(),
        file_node: file_node.and_then(|node| node["node-name"].as_str()).map(str::to_owned),
        format: inserted["drv"].as_str()?.to_owned(),
        bytes: inserted["image"]["virtual-size"].as_u64()?,
        is_read_only: inserted["ro"] == true,
    })
}

/// Returns the images of all disks that the guest can write, wherever they are.
///
/// # Errors
/// QEMU does not respond or refuses.
pub fn writable_images(monitor: &mut Monitor) -> Result<Vec<PathBuf>, MonitorError> {
    images(monitor, |disk| disk["ro"] == false)
}

/// Returns the images of all disks that the guest can only read, wherever they are.
///
/// # Errors
/// QEMU does not respond or refuses.
pub fn read_only_images(monitor: &mut Monitor) -> Result<Vec<PathBuf>, MonitorError> {
    images(monitor, |disk| disk["ro"] == true)
}

fn images(monitor: &mut Monitor, is_wanted: fn(&&Value) -> bool) -> Result<Vec<PathBuf>, MonitorError> {
    let disks = monitor.execute("query-block", &json!({}))?;
    let inserted = all(&disks).map(|disk| &disk["inserted"]);
    Ok(inserted.filter(is_wanted).filter_map(|disk| disk["file"].as_str()).map(image_path).collect())
}

/// While a filter such as a backup's is attached, QEMU names an image by the JSON options of its whole chain.
pub(crate) fn image_path(name: &str) -> PathBuf {
    let options = name.strip_prefix("json:").and_then(|text| serde_json::from_str::<Value>(text).ok());
    let mut chain = std::iter::successors(options.as_ref(), |node| node.get("file"));
    chain.find_map(|node| node["filename"].as_str()).unwrap_or(name).into()
}
