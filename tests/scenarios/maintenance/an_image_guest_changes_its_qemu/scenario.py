"""A guest from a disk image outlasts updates of its runner, and a live migration takes it from QEMU 10 to 11."""

import manifests
from image_vms import OLD_QEMU, boot_sector, edited, image_manifest, qemu_version, write

hosts = [alpha, beta]
manifests.remove(hosts)
VM = "seeded-0"
# Debian may come to offer only versions of QEMU 10 whose virtio devices QEMU 11 cannot load.
NO_VIRTIO = "s/virtio-blk-pci,addr=0x10/ide-hd/; s/virtio-net-pci/e1000/; /-device virt/d"


def boots():
    return sum(host.succeed(f"journalctl --all --identifier {VM} --output cat").count("guest booted") for host in hosts)


def plan(wanted):
    return json.loads(alpha.execute(f"blixard plan --json /dev/stdin <<'END'\n{json.dumps(wanted)}\nEND")[1])


def update(wanted):
    apply(alpha, wanted)
    wait_for("the update", lambda: status(alpha)["updates"], [].__eq__)
    return wait_for_problem(alpha, "hypervisor-outdated")


with subtest("a plan tells a new QEMU from new hardware"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    for host in hosts:
        write(host, "/srv/disk", boot_sector("guest booted"))
        host.succeed("truncate -s 2M /srv/disk")
    current = edited(hosts, image_manifest(hosts, {"seeded": "/srv/disk"}), NO_VIRTIO)
    larger = edited(hosts, current, "s/-m 32M/-m 33M/")
    apply(alpha, edited(hosts, current, OLD_QEMU))
    wait_for("the boot", boots, bool)
    # The host has yet to list the new volume.
    alpha.succeed(f"blixard volume reseed {VM} --restart --dry-run")
    primary, standby = wait_until_in_sync(hosts, VM)
    assert [plan(one)["changes"][0]["action"] for one in (current, larger)] == ["update", "restart"]

for name, arguments in {"refusing": "-machine removed", "incompatible": "-machine pc-q35-9.2"}.items():
    with subtest(f"a migration falls back to the old QEMU if the new one is {name}"):
        for host in hosts:
            write(host, f"/srv/qemu-system-{name}", f'#!/bin/sh\nexec /usr/bin/qemu-system-x86_64 "$@" {arguments}'.encode())
            host.succeed(f"chmod +x /srv/qemu-system-{name}")
        update(edited(hosts, current, f"s|/usr/bin/qemu-system-x86_64|/srv/qemu-system-{name}|"))
        said = alpha.fail("blixard vm move --outdated 2>&1", timeout=MAX_WAIT)
        assert f"cannot migrate {VM} to the new QEMU" in said, said
        primary, standby = standby, primary
        assert wait_until_in_sync(hosts, VM) == (primary, standby)
        assert (qemu_version(primary, VM), boots()) == (10, 1)

with subtest("the hint migrates the guest to QEMU 11, also under the policy onRestart"):
    follow_hint(alpha, update(edited(hosts, current, "", updatePolicy="onRestart")), "--outdated")
    assert wait_until_in_sync(hosts, VM) == (standby, primary)
    assert (qemu_version(standby, VM), boots()) == (11, 1)

with subtest("new hardware restarts it"):
    apply(alpha, larger)
    wait_for("the boot", boots, (2).__eq__)
