"""The module's runner for a disk image works under KVM: it is seeded, migrates live, and fails over.

The guest has a BIOS, because OVMF in a nested guest aborts the emulator of its host (`tcg_handle_interrupt` in QEMU 10.0).
"""

from image_vms import boot_sector, image_manifest, write

VM = "accelerated-0"


def wait_for_boot(host):
    host.wait_until_succeeds(f"journalctl --identifier {VM} | grep 'booted'")


with subtest("the guest is seeded on Btrfs or XFS, and boots under KVM"):
    beta.file_system = "btrfs"
    gamma.file_system = "xfs"
    start_all()
    wait_for_cluster(machines)
    for host in machines:
        write(host, "/srv/disk", boot_sector("booted"))
        host.succeed("truncate -s 2M /srv/disk")
    apply(alpha, image_manifest(machines, {"accelerated": "/srv/disk"}))
    first, second = wait_until_in_sync(machines, VM)
    wait_for_boot(first)
    first.succeed("ls -l /proc/$(pgrep -f '[m]icrovm@')/fd | grep kvm-vcpu")

with subtest("it migrates live"):
    migrate(alpha, VM, second)
    assert wait_until_in_sync(machines, VM) == (second, first)

with subtest("it fails over"):
    first.succeed("journalctl --rotate --vacuum-time 1us")
    first.fail(f"journalctl --identifier {VM} | grep 'booted'")
    second.crash()
    wait_for_boot(first)
