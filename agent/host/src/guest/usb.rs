//! Finds USB devices on this host, and attaches them to a running QEMU.
//!
//! QEMU cannot select a device by its serial number. It gets the device's node instead, which changes whenever the device
//! is plugged in, so a guest never gets another device that has taken the same port.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use blixard_model::types::UsbSelector;
use serde_json::{Value, json};

use crate::hypervisor::qmp::{Monitor, MonitorError};

const SYSFS_DEVICES: &str = "/sys/bus/usb/devices";
/// The tablet has the guest's first port.
const FIRST_PORT: usize = 2;

/// Returns the nodes of the selected devices that are plugged in.
pub fn nodes(selector: &UsbSelector) -> Vec<PathBuf> {
    nodes_in(Path::new(SYSFS_DEVICES), selector)
}

/// Returns whether a selected device is plugged in, and the udev rule of `modules/host/usb.nix` has given it to VMs.
pub fn is_available(selector: &UsbSelector) -> bool {
    nodes(selector).iter().any(|node| node.metadata().is_ok_and(|node| node.uid() != 0))
}

fn nodes_in(devices: &Path, selector: &UsbSelector) -> Vec<PathBuf> {
    let mut nodes = Vec::new();
    for device in fs::read_dir(devices).into_iter().flatten().flatten() {
        let read = |name| fs::read_to_string(device.path().join(name)).unwrap_or_default().trim().to_owned();
        if selector.matches(&read("idVendor"), &read("idProduct"), &read("serial")) {
            nodes.push(PathBuf::from(format!("/dev/bus/usb/{:0>3}/{:0>3}", read("busnum"), read("devnum"))));
        }
    }
    nodes.sort();
    nodes
}

/// Gives the guest one of `nodes` as its device number `position`, or none if there is none. A working device stays.
///
/// # Errors
/// QEMU does not respond, or cannot open the device.
pub fn attach(monitor: &mut Monitor, position: usize, nodes: &[PathBuf]) -> Result<(), MonitorError> {
    let id = format!("blixard-usb{position}");
    match property(monitor, &id, "hostdevice") {
        Ok(current) => {
            if nodes.iter().any(|node| node.to_str() == current.as_str()) && property(monitor, &id, "attached")? == true
            {
                return Ok(());
            }
            monitor.execute("device_del", &json!({ "id": id }))?;
        }
        Err(MonitorError::Refused { .. }) => {}
        Err(error) => return Err(error),
    }
    let Some(node) = nodes.first() else { return Ok(()) };
    let port = (FIRST_PORT + position).to_string();
    monitor
        .execute("device_add", &json!({ "driver": "usb-host", "id": id, "hostdevice": node, "port": port }))
        .map(drop)
}

fn property(monitor: &mut Monitor, id: &str, name: &str) -> Result<Value, MonitorError> {
    monitor.execute("qom-get", &json!({ "path": format!("/machine/peripheral/{id}"), "property": name }))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;
    use crate::hypervisor::qmp::tests::scripted;

    #[test]
    fn devices_are_selected_by_their_ids_and_by_any_listed_serial_number() {
        let devices = tempfile::tempdir().unwrap();
        for (number, product, serial) in [("2", "ea60", "a:1"), ("3", "ea60", "b "), ("14", "ea61", "b")] {
            let device = devices.path().join(number);
            fs::create_dir(&device).unwrap();
            let files =
                [("idVendor", "10c4"), ("idProduct", product), ("serial", serial), ("busnum", "1"), ("devnum", number)];
            for (name, value) in files {
                fs::write(device.join(name), format!("{value}\n")).unwrap();
            }
        }
        for (selector, numbers) in [
            ("10c4:ea60", &["002", "003"][..]),
            ("10c4:ea60:a:1", &["002"]),
            ("10c4:ea60:a,b", &["003"]),
            ("10c4:ea61", &["014"]),
            ("10c5:ea60", &[]),
        ] {
            let expected: Vec<_> = numbers.iter().map(|number| Path::new("/dev/bus/usb/001").join(number)).collect();
            assert_eq!(nodes_in(devices.path(), &UsbSelector::parse(selector).unwrap()), expected);
        }
    }

    #[test]
    fn a_device_is_replaced_only_once_it_is_unplugged_or_has_failed() {
        for (nodes, is_attached, expected) in [
            (&["new", "own"][..], true, &[][..]),
            (&["own"], false, &["device_del", "device_add"]),
            (&["new"], true, &["device_del", "device_add"]),
            (&[], true, &["device_del"]),
        ] {
            let (mut monitor, qemu) = scripted(&[json!("own"), json!(is_attached), json!({}), json!({})]);
            attach(&mut monitor, 0, &nodes.iter().map(PathBuf::from).collect::<Vec<_>>()).unwrap();
            drop(monitor);
            let sent =
                BufReader::new(qemu).lines().map(|line| line.unwrap().parse::<Value>().unwrap()["execute"].take());
            assert_eq!(sent.skip(1).filter(|command| command != "qom-get").collect::<Vec<_>>(), expected);
        }
    }
}
