use std::fs;
use std::os::unix::fs::{lchown, symlink};
use std::path::PathBuf;

use super::AdoptError;
use super::declaration::declaration;
use super::source::{AdoptionSource, SourceName};
use super::stage::Adoption;
use crate::account::AccountIds;
use crate::runner::Runner;
use crate::runner::survey::{GuestMachineId, RunnerSurvey};
use crate::volumes::VolumeDir;
use crate::volumes::progress::VolumeProgress;

const ID: &str = "5e1f0c2ab7d94e6f8a3b1c0d9e8f7a6b";
const ID_OPTION: &str = r#"microvm.machineId = "5e1f0c2a-b7d9-4e6f-8a3b-1c0d9e8f7a6b";"#;

/// The directory of the VM `mail`, whose runner is that of the guest `mx1`.
struct Installed(tempfile::TempDir);

impl Installed {
    fn with(arguments: &str) -> Self {
        let vm = Self(tempfile::tempdir().unwrap());
        let runner = vm.0.path().join("0000-microvm-cloud-hypervisor-mx1");
        fs::create_dir(&runner).unwrap();
        fs::create_dir(vm.path("")).unwrap();
        symlink(runner, vm.path("current")).unwrap();
        vm.write("current/share/microvm/hypervisor", "cloud-hypervisor\n");
        vm.run(arguments);
        vm
    }

    fn run(&self, arguments: &str) {
        let script = format!("#!/bin/sh\n# the guest's\nexec -a \"microvm@mx1\" vmm {arguments} ${{runtime_args:-}}\n");
        self.write("current/bin/microvm-run", &script);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("mail").join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    fn read(&self) -> Result<AdoptionSource, AdoptError> {
        AdoptionSource::read(self.0.path(), &"mail".parse().unwrap())
    }

    fn declaration(&self) -> String {
        declaration(&self.read().unwrap(), &"mail".parse().unwrap(), &"alpha".parse().unwrap())
    }
}

#[test]
fn volumes_and_9p_shares_are_read_from_the_command_line_of_each_hypervisor() {
    let vm = Installed::with("");
    let drives = r#"{ "drives": [{ "path_on_host": "/nix/store/a" }, { "path_on_host": "a b.img" }, { "path_on_host": "/dev/a" }] }"#;
    vm.write("firecracker.json", drives);
    let firecracker = format!("--config-file {} --api-sock mx1.sock", vm.path("firecracker.json").display());
    for (arguments, shares) in [
        (
            "-drive 'id=store,file=/nix/store/a,if=none' -drive 'id=vdb,file=a b.img,if=none' -drive 'file=/dev/a' \
             -fsdev 'local,id=fs0,path=/nix/store,readonly=true' -fsdev 'local,id=fs1,path=/srv,readonly=false'",
            &["/srv"] as &[_],
        ),
        (
            "--disk 'path=/nix/store/a,readonly=on' 'direct=off,path=a b.img' 'direct=off,path=/dev/a' --net 'tap=a'",
            &[],
        ),
        (
            "-r /nix/store/a --block 'a b.img,ro=false' --block '/dev/a,ro=false' --shared-dir '/srv:m:type=p9'",
            &["/srv"],
        ),
        ("-d /nix/store/a,ro -d 'a b.img' --9p /srv,m -d /dev/a", &["/srv"]),
        ("--blk 'path=a b.img,readOnly=false' --blk 'path=/dev/a,readOnly=false'", &[]),
        (&firecracker, &[]),
    ] {
        vm.run(arguments);
        let runner = RunnerSurvey::of(&Runner::new(vm.path("current")), &vm.path("toplevel"));
        assert_eq!(runner.images, ["a b.img", "/dev/a"], "{arguments}");
        assert_eq!(runner.shares, shares, "{arguments}");
    }
}

#[test]
fn the_identity_is_read_from_the_guests_system_wherever_it_is() {
    for system in ["toplevel", "current/share/microvm/system", "booted-system"] {
        let vm = Installed::with("");
        vm.run(&format!("--cmdline 'quiet init={}/init'", vm.path("booted-system").display()));
        vm.write(&format!("{system}/etc/hostname"), "mx2\n");
        let text = vm.declaration();
        assert!(!text.contains("machineId =") && text.contains("Set microvm.machineId"), "{text}");
        vm.write(&format!("{system}/etc/machine-id"), &format!("{ID}\n"));
        let text = vm.declaration();
        assert!(text.contains("    hostName = \"mx2\";") && text.contains(ID_OPTION), "{system}: {text}");
    }
}

#[test]
fn a_flake_vm_whose_system_is_not_on_the_host_keeps_its_identity() {
    let vm = Installed::with("");
    vm.write("flake", "git+file:///etc/nixos");
    // As microvm.nix evaluates it for `mx1`.
    let default = GuestMachineId::Assumed("19d64c3b524a7a9d0d196ed5df17c60c".to_owned());
    assert_eq!(vm.read().unwrap().runner.machine_id, Some(default));
    assert!(vm.declaration().contains("Compare microvm.machineId"));

    vm.run("-smbios 'type=1,uuid=5e1f0c2a-b7d9-4e6f-8a3b-1c0d9e8f7a6b'");
    let text = vm.declaration();
    for line in ["    hostName = \"mx1\";", ID_OPTION, "nixosConfigurations.mail", "microvm.autostart"] {
        assert!(text.contains(line), "{line}: {text}");
    }
}

#[test]
fn an_invalid_identity_is_not_printed_as_nix() {
    let vm = Installed::with("");
    vm.write("toplevel/etc/hostname", "a\"; ${b}\x1b\n");
    vm.write("toplevel/etc/machine-id", &"é".repeat(16));
    let text = vm.declaration();
    assert!(!text.contains("hostName =") && !text.contains("machineId =") && !text.contains('\x1b'), "{text}");
    assert!(text.contains("Set hostName"), "{text}");
}

#[test]
fn only_resources_of_the_host_pin_a_vm() {
    let free = || {
        let vm = Installed::with("-drive file=data.img -drive file=not-created.img -fsdev local,path=/nix/store");
        vm.write("data.img", "data");
        vm.write("current/share/microvm/virtiofs/store/source", "/nix/store\n");
        vm.write("current/share/microvm/macvtap-interfaces", "vm-a 02:00:00:00:00:01 eno1 bridge\n");
        vm.write("current/share/microvm/tap-interfaces", "vm-b\n");
        vm
    };
    let text = free().declaration();
    assert!(!text.contains("host =") && !text.contains("Change") && text.contains("keepInterfaceNames"), "{text}");
    for (file, used) in
        [("virtiofs/media/source", "/srv"), ("pci-devices", "0000:01:00.0"), ("usb-devices", "hostbus=1")]
    {
        let vm = free();
        vm.write(&format!("current/share/microvm/{file}"), used);
        assert!(vm.declaration().contains(&format!("host = \"alpha\"; # uses {used}\n")), "{}", vm.declaration());
    }
}

#[test]
fn paths_that_depend_on_the_old_directory_are_named() {
    let vm = Installed::with("");
    let [copied, nested, share] = ["own.img", "disks/a.img", "var"].map(|name| vm.path(name).display().to_string());
    vm.run(&format!("-d {copied} -d disks/a.img -d device.img -d /dev/zero --9p var,var"));
    vm.write("own.img", "data");
    vm.write("disks/a.img", "data");
    symlink("/dev/null", vm.path("device.img")).unwrap();
    let source = vm.read().unwrap();
    assert_eq!(source.images.keys().collect::<Vec<_>>(), ["own.img"]);
    assert_eq!(source.pins, [&nested, "/dev/null", "/dev/zero", &share]);
    let left_behind = [&nested, "/dev/null", "/dev/zero", vm.path("disks").to_str().unwrap()].map(PathBuf::from);
    assert_eq!(source.left_behind, left_behind);
    let changes: Vec<_> = source.path_changes.iter().map(|change| (&*change.from, &*change.to)).collect();
    assert_eq!(
        changes,
        [(&*copied, "own.img"), ("disks/a.img", &nested), ("device.img", "/dev/null"), ("var", &share)]
    );
}

#[test]
fn a_linked_image_is_copied_unless_it_is_missing() {
    let vm = Installed::with("");
    let target = vm.0.path().join("large.img");
    symlink("/nowhere", vm.path("booted")).unwrap();
    symlink(&target, vm.path("data.img")).unwrap();
    assert!(matches!(vm.read(), Err(AdoptError::MissingImage { .. })));
    fs::write(&target, "data").unwrap();
    assert_eq!(vm.read().unwrap().images["data.img"].bytes, 4);
}

#[test]
fn as_root_a_link_to_another_users_file_is_refused() {
    let vm = Installed::with("");
    let target = vm.0.path().join("large.img");
    fs::write(&target, "data").unwrap();
    symlink(&target, vm.path("foreign.img")).unwrap();
    lchown(vm.path("foreign.img"), Some(65_534), None).unwrap();
    assert!(matches!(vm.read(), Err(AdoptError::ForeignLink(_))));
}

#[test]
fn a_name_that_the_cluster_refuses_gets_a_suggestion() {
    let long = format!("{}_b", "a".repeat(56));
    for (name, expected) in [("Games_1", "games-1"), ("_my.vm_", "my-vm"), (&long, &long[..56]), ("_", "NAME")] {
        let error = name.parse::<SourceName>().unwrap().in_cluster().unwrap_err().to_string();
        assert!(error.contains(&format!("--name {expected}`")), "{error}");
    }
    for name in ["", "..", "../web", "web*", "a b"] {
        assert!(name.parse::<SourceName>().is_err(), "{name}");
    }
    let text = declaration(&Installed::with("").read().unwrap(), &"1st".parse().unwrap(), &"alpha".parse().unwrap());
    assert!(text.contains("services.blixard.vms.\"1st\" ="), "{text}");
}

#[test]
fn data_that_the_runner_does_not_declare_is_named() {
    let vm = Installed::with("");
    for file in ["data.img", "disks/a.img", "small", "mx1.pid", "flake"] {
        vm.write(file, "data");
    }
    symlink("/dev/null", vm.path("device.img")).unwrap();
    assert_eq!(vm.read().unwrap().left_behind, ["device.img", "disks", "small"].map(|name| vm.path(name)));
}

/// Returns a VM with an image, the writable shares `home` and `state`, and two read-only shares.
fn vm_with_shares() -> Installed {
    let vm = Installed::with(
        "-drive file=data.img -fsdev local,id=fs0,path=state,readonly=false \
         -device virtio-9p-pci,fsdev=fs0,mount_tag=st -fsdev local,id=fs1,path=docs,readonly=true",
    );
    for file in ["data.img", "state/orders", "docs/a", "home/a", "media/a", "share-st.img"] {
        vm.write(file, "data");
    }
    vm.write("toplevel/etc/fstab", "# st /no 9p\nst /var/my\\040${state} 9p trans=virtio 0 0\n");
    let mut config = String::new();
    for (tag, flag) in [("home", ""), ("media", "--readonly")] {
        let script = format!("current/virtiofsd-{tag}");
        vm.write(&format!("current/share/microvm/virtiofs/{tag}/source"), tag);
        vm.write(&script, &format!("exec virtiofsd \\\n {flag} \\\n"));
        config = format!("{config}[program:virtiofsd-{tag}]\ncommand={}\n", vm.path(&script).display());
    }
    vm.write("current/supervisord.conf", &config);
    let config = vm.path("current/supervisord.conf");
    vm.write("current/bin/virtiofsd-run", &format!("exec supervisord --configuration {} \"$@\"", config.display()));
    vm
}

#[test]
fn only_writable_shares_can_be_converted() {
    let vm = vm_with_shares();
    let mut source = vm.read().unwrap();
    let shares: Vec<_> = source.shares.iter().map(|share| (&*share.declared, &*share.image)).collect();
    assert_eq!(shares, [("home", "share-home.img"), ("state", "share-st-2.img")]);
    assert!(matches!(source.convert_shares(&[vm.path("media")]), Err(AdoptError::NoShare(_))));
    source.convert_shares(&[vm.path("home/"), vm.path("state")]).unwrap();
    assert_eq!(source.pins, ["docs", "media"].map(|name| vm.path(name).display().to_string()));
}

#[test]
fn a_cancelled_adoption_leaves_nothing_and_a_rerun_converts_the_share() {
    let vm = vm_with_shares();
    let data = tempfile::tempdir().unwrap();
    let volumes = VolumeDir::new(data.path());
    let instance = "mail-0".parse().unwrap();
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    let owner = AccountIds { uid, gid, groups: Vec::new() };
    let mut source = vm.read().unwrap();
    source.convert_shares(&[vm.path("state")]).unwrap();

    let progress = VolumeProgress::default();
    let adoption = Adoption::begin(&volumes, &instance, &owner, &source, &progress).unwrap();
    let second = Adoption::begin(&volumes, &instance, &owner, &source, &progress);
    assert!(matches!(second, Err(AdoptError::Volumes(_))));
    progress.cancel();
    assert!(matches!(adoption.copy(&mut source, &progress), Err(AdoptError::Copy { .. })));
    drop(adoption);
    assert_eq!(fs::read_dir(volumes.root()).unwrap().count(), 1, "only the notes remain");

    // Another test's child process may briefly inherit the lock's descriptor, so this uses another instance.
    let progress = VolumeProgress::default();
    let instance = "mail-1".parse().unwrap();
    let adoption = Adoption::begin(&volumes, &instance, &owner, &source, &progress).unwrap();
    assert_eq!(adoption.copy(&mut source, &progress).unwrap(), [""; 0]);
    assert_eq!(adoption.commit().unwrap(), None);
    assert_eq!(fs::read(volumes.path("mail-1/data.img")).unwrap(), b"data");
    assert_eq!(volumes.read_note("mail-1").unwrap().ids().len(), 3);
    let text = declaration(&source, &"mail".parse().unwrap(), &"alpha".parse().unwrap());
    assert!(text.contains(r#"{ image = "share-st-2.img"; mountPoint = "/var/my \${state}"; size = 256; }"#), "{text}");
    assert!(text.contains(r#"Remove the share with source = "state""#), "{text}");
}
