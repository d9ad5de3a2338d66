"""Another machine's disk is imported on a host. Its VM is declared afterwards, and starts there with the data."""

IMAGE = "/var/lib/blixard/vms/db-0/data.img"


def refused(command):
    status, said = beta.execute(f"{command} 2>&1", timeout=60)
    assert status == 1, (status, said)
    return said


with subtest("a disk in another format, with one partition"):
    start_all()
    wait_for_cluster([alpha, beta], servers=1)
    beta.succeed(
        "truncate --size 20M /run/disk && echo 'start=2048, size=16384' | sfdisk --quiet /run/disk",
        "printf 'the data' | dd of=/run/disk bs=1M seek=1 conv=notrunc status=none",
        "qemu-img convert -O qcow2 /run/disk /run/disk.qcow2",
    )

with subtest("an invalid image is refused with a hint, and leaves nothing behind"):
    said = refused("blixard volume import db /run/disk.qcow2")
    assert "\n  1: 8 MiB\nhint: select the data partition with --partition N" in said, said
    beta.succeed("truncate --size 2M /run/plain")
    assert "omit --partition" in refused("blixard volume import db /run/plain --partition 1")
    backed = "qemu-img create -q -f qcow2 -F raw -b /etc/shadow /run/backed.qcow2"
    assert 'depends on another file, "/etc/shadow"' in refused(f"{backed} && blixard volume import db /run/backed.qcow2")
    assert "has no partition 2" in refused("blixard volume import db /run/disk.qcow2 --partition 2")
    assert "compressed" in refused("gzip --keep /run/disk && blixard volume import db /run/disk.gz")
    assert beta.succeed("find /var/lib/blixard/vms -type f") == ""

with subtest("the disk becomes a volume, and its VM starts on that host"):
    said = beta.succeed("blixard volume import db /run/disk.qcow2 --partition 1", timeout=MAX_WAIT)
    assert "imported data.img (8 MiB) for db-0 on beta" in said, said
    assert beta.succeed(f"head --bytes 8 {IMAGE}; stat --format ' %s %U' {IMAGE}") == "the data 8388608 blixard-vm\n"
    beta.succeed("blixard volume import db /run/plain --image more.img", timeout=MAX_WAIT)
    runner = alpha.succeed("ls -d /nix/store/*-microvm-qemu-db-0").strip()
    size = "--vcpus 1 --memory 96M --memory-overhead 256M --disk 8M --no-kvm"
    alpha.succeed(f"blixard vm create db --runner {runner} {size}")
    assert wait_for_vm([alpha, beta], "db-0") == beta
    assert "db-0 has already run, or has volumes on beta" in refused("blixard volume import db /run/disk --partition 1")
