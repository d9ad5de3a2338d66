"""The module's runner for a disk image works under KVM, and its UEFI variables survive a live migration and a power cut."""

from image_vms import image_manifest, uefi_shell

time_limit(600 * SLOWDOWN)
VM = "firmware-kvm-0"
GUID = "-guid 3c1f0c4e-7a52-4d0b-9a36-5b1d7c2e8f10"

with subtest("the guest is seeded on Btrfs or XFS, and runs under KVM"):
    beta.file_system = "btrfs"
    gamma.file_system = "xfs"
    start_all()
    wait_for_cluster(machines)
    for host in machines:
        host.succeed("echo disk > /srv/disk; truncate -s 1M /srv/disk; chmod 644 /srv/disk")
    apply(alpha, image_manifest(machines, {"firmware-kvm": "/srv/disk"}))
    first, second = wait_until_in_sync(machines, VM)
    first.succeed("ls -l /proc/$(pgrep -f '[m]icrovm@')/fd | grep kvm-vcpu")
    uefi_shell(alpha, VM, f'setvar Before {GUID} -nv -bs ="one"')

with subtest("it migrates live"):
    migrate(alpha, VM, second)
    assert wait_until_in_sync(machines, VM) == (second, first)

with subtest("it fails over with the variables from before and after the migration"):
    uefi_shell(alpha, VM, f'setvar After {GUID} -nv -bs ="two"')
    second.crash()
    wait_for("a failover", lambda: row(status(alpha)["vms"], "instance", VM),
             lambda vm: (vm.get("node"), vm.get("state")) == (first.name, "running"))
    found = uefi_shell(alpha, VM, f"setvar Before {GUID}", f"setvar After {GUID}")
    assert "6F 6E 65" in found and "74 77 6F" in found, found
