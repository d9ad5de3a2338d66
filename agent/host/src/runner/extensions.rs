//! The `bin/blixard-*` files, which the modules in `modules/guest` add to a runner.
//!
//! microvm.nix lets a module add only scripts, so a list is a script that consists of `#: KEY VALUE` comments.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use blixard_model::limits;
use blixard_model::types::UsbSelector;

use super::data_directories::DataDirectory;
use super::declared_volumes::DeclaredVolume;
use super::{Runner, UnreadableFile, VirtiofsShare};

const ADDRESSES: &str = "bin/blixard-addresses";
const BRIDGES: &str = "bin/blixard-bridges";
const CLOUD_INIT: &str = "bin/blixard-cloud-init";
const CREDENTIALS: &str = "bin/blixard-credentials";
pub(super) const DATA_DIRECTORIES: &str = "bin/blixard-data-directories";
/// The rest of the name is that of the share's socket.
const DIRECTORY_SHARE_PREFIX: &str = "bin/blixard-directory-share-";
const LOGIN_PORT: &str = "bin/blixard-login-port";
const SAVED_FILES: &str = "bin/blixard-saved-files";
pub const SHARED_STORAGE: &str = "bin/blixard-shared-storage";
const SNAPSHOT_BEFORE_UPDATE: &str = "bin/blixard-snapshot-before-update";
const STATIC_ADDRESSES: &str = "bin/blixard-static-addresses";
const STORE_SHARE: &str = "bin/blixard-store-share";
const USB: &str = "bin/blixard-usb";
pub(super) const VOLUMES: &str = "bin/blixard-volumes";

/// As in `modules/cluster/usb-refusals.nix`.
const MAX_USB_DEVICES: usize = 8;
/// Two lists are compared entry by entry.
const MAX_DATA_DIRECTORIES: usize = 500;

/// A network interface whose addresses the cluster assigns.
pub struct Interface {
    pub mac: String,
    pub tap: String,
}

impl Runner {
    pub fn addressed_interfaces(&self) -> Vec<Interface> {
        // The MAC addresses are written to nftables rules and files.
        let is_mac = |text: &str| text.len() == 17 && text.bytes().all(|byte| byte == b':' || byte.is_ascii_hexdigit());
        let listed = entries(&self.text(ADDRESSES).unwrap_or_default());
        listed.into_iter().filter(|(mac, _)| is_mac(mac)).map(|(mac, tap)| Interface { mac, tap }).collect()
    }

    /// Returns the addresses that the runner itself gives to its guest.
    pub fn static_addresses(&self) -> Vec<IpAddr> {
        let listed = entries(&self.text(STATIC_ADDRESSES).unwrap_or_default());
        listed.iter().filter_map(|(_, ip)| ip.parse().ok()).take(limits::GUEST_ADDRESSES.max).collect()
    }

    /// Returns the TCP port of an SSH server that only the guest's host may reach, if it has one.
    pub fn login_port(&self) -> Option<u16> {
        let port = self.text(LOGIN_PORT)?.lines().find_map(|line| line.strip_prefix("#: "))?.trim().parse().ok()?;
        (port != 0).then_some(port)
    }

    /// Returns the USB devices that the host attaches to the running guest.
    pub fn usb_devices(&self) -> Vec<UsbSelector> {
        let listed = entries(&self.text(USB).unwrap_or_default());
        listed.iter().filter_map(|(_, selector)| UsbSelector::parse(selector)).take(MAX_USB_DEVICES).collect()
    }

    /// Returns the bridge of each tap that does not use the host's default.
    ///
    /// # Errors
    /// The list cannot be read.
    pub fn bridges(&self) -> Result<BTreeMap<String, String>, UnreadableFile> {
        Ok(entries(&self.read(BRIDGES)?.unwrap_or_default()).into_iter().collect())
    }

    /// Returns the name and the host path of each credential, or `None` if the runner has no such list.
    pub fn credentials(&self) -> Option<Vec<(String, String)>> {
        self.text(CREDENTIALS).map(|list| entries(&list))
    }

    /// Returns the persistent volumes, or `None` if there is no valid list: the runner is prebuilt, or has no volumes.
    pub fn declared_volumes(&self) -> Option<Vec<DeclaredVolume>> {
        let listed = entries(&self.text(VOLUMES)?);
        listed.iter().filter(|(key, _)| key == "volume").map(|(_, json)| DeclaredVolume::parse(json)).collect()
    }

    /// Returns the directories in which the guest's services keep data, or `None` if there is no valid list.
    pub fn data_directories(&self) -> Option<Vec<DataDirectory>> {
        let listed = entries(&self.text(DATA_DIRECTORIES)?);
        let directories = listed.iter().filter(|(key, _)| key == "directory").take(MAX_DATA_DIRECTORIES);
        directories.map(|(_, json)| serde_json::from_str(json).ok()).collect()
    }

    /// Returns the `PATH` with the programs that unpack the sources of the volumes.
    pub fn seed_programs(&self) -> Option<String> {
        entries(&self.text(VOLUMES)?).into_iter().find(|(key, _)| key == "path").map(|(_, path)| path)
    }

    /// Returns the name and the path of each file of the `NoCloud` disk, or `None` if the guest has no such disk.
    pub fn cloud_init_files(&self) -> Option<Vec<(String, PathBuf)>> {
        let listed = entries(&self.text(CLOUD_INIT)?);
        Some(listed.into_iter().map(|(name, path)| (name, self.0.join(path))).collect())
    }

    /// Returns the JSON that declares the use of shared storage, or `None` if the runner uses none. It is empty if the
    /// list is unreadable or has no entry.
    pub fn shared_storage_json(&self) -> Option<String> {
        let list = self.read(SHARED_STORAGE).transpose()?.unwrap_or_default();
        Some(entries(&list).into_iter().next().map_or_default(|(_, json)| json))
    }

    pub fn saves_files(&self) -> bool {
        self.existing(SAVED_FILES).is_some()
    }

    pub fn snapshots_before_update(&self) -> bool {
        self.existing(SNAPSHOT_BEFORE_UPDATE).is_some()
    }

    /// Returns the virtiofsd command that serves the Nix store, if the guest shares it.
    pub fn store_share_daemon(&self) -> Option<PathBuf> {
        self.existing(STORE_SHARE)
    }

    /// Returns the virtiofsd command of a read-only share, if it has one.
    pub fn directory_share_daemon(&self, share: &VirtiofsShare) -> Option<PathBuf> {
        self.existing(&format!("{DIRECTORY_SHARE_PREFIX}{}", share.socket.file_name()?.to_str()?))
    }

    fn existing(&self, file: &str) -> Option<PathBuf> {
        Some(self.0.join(file)).filter(|path| path.exists())
    }
}

fn entries(list: &str) -> Vec<(String, String)> {
    let pairs = list.lines().filter_map(|line| line.strip_prefix("#: ")?.split_once(' '));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}
