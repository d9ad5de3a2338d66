//! Finds what a runner requires that its VM's declaration does not give it, for `blixard check-manifest`.

use std::path::Path;

use blixard_model::manifest::VmSpec;
use blixard_model::types::Need;

use crate::guest::shares;
use crate::net::macvtap;
use crate::runner::{self, Runner};
use crate::shared_storage::SharedStorage;

/// Returns why a VM with this runner and declaration would not start, or would start without something that it needs.
pub fn unsupported_reason(runner: &Runner, spec: &VmSpec) -> Option<String> {
    if !runner.devices().is_empty() && !allows_passthrough(spec) {
        return Some("the runner passes through a host device; declare the VM with `config` and `host`".to_owned());
    }

    for device in runner.usb_devices() {
        if !spec.needs.contains(&Need::Usb(device.clone())) {
            return Some(format!("the runner uses the USB device {device}; declare the VM with `image`"));
        }
    }

    // Without the need, the VM would be placed on any host, and fail over while its old host still writes.
    if let Ok(Some(storage)) = SharedStorage::of_runner(runner)
        && Need::mount_point(&spec.needs).map(Path::new) != Some(storage.mount_point.as_path())
    {
        let mount = crate::shell::word(storage.mount_point);
        return Some(format!(
            "the runner uses shared storage at {mount}; declare the VM with `config` and `sharedStorage`"
        ));
    }

    if let Some(share) = runner.virtiofs_shares().into_iter().find(|share| !is_served(share, runner, spec)) {
        return Some(format!(
            "no host serves the runner's virtiofs share of {}; declare the VM with `config`, and set `host` unless \
             its shares are read-only",
            share.source.display()
        ));
    }

    if runner.uses_hypervisor("crosvm") && !runner.script().contains("--disable-sandbox") {
        let fix = "set microvm.crosvm.extraArgs = [ \"--disable-sandbox\" ]";
        return Some(format!("the VM's unit does not allow crosvm to create namespaces; {fix}"));
    }

    let macvtaps = match macvtap::from_runner(runner) {
        Ok(macvtaps) => macvtaps,
        Err(error) => return Some(error.to_string()),
    };
    if let Some(macvtap) = macvtaps.iter().find(|macvtap| !has_link(macvtap, spec)) {
        return Some(format!(
            "macvtap {} requires the host interface {}; declare the VM with `config`, and set `host` for passthru mode",
            macvtap.name, macvtap.link
        ));
    }

    None
}

/// Returns whether a VM is pinned to a host and lists what it uses there. The NixOS module lists that only for a VM
/// that it builds from `config`.
fn allows_passthrough(spec: &VmSpec) -> bool {
    spec.host.is_some() && !spec.uses.is_empty()
}

/// Returns whether the VM's host will serve a virtiofs share.
fn is_served(share: &runner::VirtiofsShare, runner: &Runner, spec: &VmSpec) -> bool {
    let is_pinned = spec.host.is_some();
    let is_store_share = share.source == Path::new("/nix/store") && runner.store_share_daemon().is_some();
    let is_on_shared_storage = Need::mount_point(&spec.needs).is_some_and(|mount| share.source.starts_with(mount));
    let is_needed_directory = runner.directory_share_daemon(share).is_some()
        && spec.needs.iter().any(|need| matches!(need, Need::Directory(path) if share.source.starts_with(path)));

    share.socket.starts_with(shares::SOCKET_DIR)
        && (is_pinned || is_on_shared_storage || is_needed_directory || (is_store_share && spec.shares_store))
}

/// Returns whether the declaration gives the VM the host interface that a macvtap uses.
fn has_link(macvtap: &macvtap::Macvtap, spec: &VmSpec) -> bool {
    if macvtap.is_passthru() {
        allows_passthrough(spec)
    } else {
        spec.host.is_some() || spec.needs.contains(&Need::Link(macvtap.link.clone()))
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::types::Hypervisor;

    use super::*;
    use crate::runner::tests::TestRunner;

    impl TestRunner {
        fn unsupported_reason(&self, spec: &VmSpec) -> String {
            unsupported_reason(self, spec).unwrap_or_default()
        }
    }

    fn portable() -> VmSpec {
        VmSpec::new(Vec::new(), "x86_64-linux", Hypervisor::Qemu, 1, 64)
    }

    fn pinned() -> VmSpec {
        VmSpec { host: Some("alpha".parse().unwrap()), uses: vec!["something".to_owned()], ..portable() }
    }

    fn sharing(source: &str, socket: &str, daemon: &str) -> TestRunner {
        let metadata_dir = [("share/microvm/virtiofs/a/source", source), ("share/microvm/virtiofs/a/socket", socket)];
        TestRunner::with(&[metadata_dir[0], metadata_dir[1], (daemon, "")])
    }

    #[test]
    fn a_virtiofs_share_is_accepted_where_a_host_serves_it() {
        let with_store = VmSpec { shares_store: true, ..portable() };
        let store = sharing("/nix/store\n", "/run/blixard-shares/web-0.store\n", "bin/blixard-store-share");
        assert_eq!(store.unsupported_reason(&with_store), "");
        assert!(store.unsupported_reason(&portable()).contains("virtiofs share of /nix/store"));
        let data = sharing("/srv\n", "/run/blixard-shares/web-0-a.sock\n", "bin/blixard-store-share");
        assert_eq!(data.unsupported_reason(&pinned()), "");
        assert!(data.unsupported_reason(&with_store).contains("virtiofs share of /srv"));
        let of_microvm_nix = sharing("/nix/store\n", "web-virtiofs-a.sock\n", "bin/virtiofsd-run");
        assert!(of_microvm_nix.unsupported_reason(&pinned()).contains("declare the VM with `config`"));
    }

    #[test]
    fn a_read_only_share_requires_its_directory() {
        let needing = |need: &str| VmSpec { needs: vec![need.parse().unwrap()], ..portable() };
        let www = sharing("/srv/www\n", "/run/blixard-shares/web-0/0\n", "bin/blixard-directory-share-0");
        assert_eq!(www.unsupported_reason(&needing("directory:/srv/www")), "");
        assert!(www.unsupported_reason(&needing("directory:/srv/w")).contains("virtiofs share of /srv/www"));
        let without_daemon = sharing("/srv/www\n", "/run/blixard-shares/web-0/0\n", "bin/microvm-run");
        assert!(without_daemon.unsupported_reason(&needing("directory:/srv/www")).contains("virtiofs share"));
    }

    #[test]
    fn a_macvtap_requires_its_link_and_a_device_requires_a_host() {
        let macvtap = |mode| {
            TestRunner::with(&[("share/microvm/macvtap-interfaces", &format!("vm 02:00:00:00:00:01 eth0 {mode}\n"))])
        };
        let with_link = VmSpec { needs: vec!["link:eth0".parse().unwrap()], ..portable() };
        assert!(macvtap("bridge").unsupported_reason(&portable()).contains("requires the host interface eth0"));
        assert_eq!([with_link.clone(), pinned()].map(|spec| macvtap("bridge").unsupported_reason(&spec)), ["", ""]);
        assert!(macvtap("passthru").unsupported_reason(&with_link).contains("passthru"));
        assert_eq!(macvtap("passthru").unsupported_reason(&pinned()), "");
        assert!(macvtap("other").unsupported_reason(&pinned()).contains("invalid line"));
        let device = TestRunner::with(&[("share/microvm/pci-devices", "0000:01:00.0\n")]);
        assert!(device.unsupported_reason(&portable()).contains("host device"));
        assert_eq!(device.unsupported_reason(&pinned()), "");
    }

    #[test]
    fn shared_storage_requires_its_mount_and_serves_the_shares_below_it() {
        let on = |need: &str| VmSpec { needs: vec![need.parse().unwrap()], ..portable() };
        let data = sharing("/mnt/www\n", "/run/blixard-shares/web-0-a.sock\n", "bin/microvm-run");
        assert_eq!(data.unsupported_reason(&on("mount:/mnt")), "");
        assert!(data.unsupported_reason(&on("mount:/mn")).contains("virtiofs share of /mnt/www"));
        let listed = TestRunner::with(&[("bin/blixard-shared-storage", r#"#: storage {"mountPoint":"/mnt"}"#)]);
        assert_eq!(listed.unsupported_reason(&on("mount:/mnt")), "");
        assert!(listed.unsupported_reason(&portable()).contains("uses shared storage at /mnt"));
    }

    #[test]
    fn crosvm_must_run_without_its_sandbox() {
        let crosvm = |run| TestRunner::with(&[("share/microvm/hypervisor", "crosvm\n"), ("bin/microvm-run", run)]);
        assert!(crosvm("exec crosvm run -m 512").unsupported_reason(&portable()).contains("--disable-sandbox"));
        assert_eq!(crosvm("exec crosvm run -m 512 --disable-sandbox").unsupported_reason(&portable()), "");
    }
}
