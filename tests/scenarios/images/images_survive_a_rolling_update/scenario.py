"""All hosts reboot into a system with QEMU 11. Debian, which keeps writing, and a UEFI shell continue from QEMU 10."""

import re
import socket

import manifests
from guests.cloud_image import cloud_image
from guests.qmp import Monitor
from image_vms import OLD_QEMU, edited, image_manifest, qemu_version, uefi_shell

SOURCE = "/opt/images/debian.qcow2"
BOOT_TIMEOUT = 900
SERVER = "systemd-run systemd-socket-activate --listen 7000 --accept --inetd /bin/sh"

time_limit(1800)
hosts = [alpha, beta, gamma]
network.attach_rig()


def versions():
    return [qemu_version(named(hosts, vm["node"]), vm["instance"]) for vm in status(alpha)["vms"]]


def write_record():
    """Writes through the one connection, and returns the number of records on the volume."""
    shell.write("echo >> /root/records && sync && wc -l < /root/records\n")
    shell.flush()
    return int(shell.readline())


with subtest("both guests run on QEMU 10"):
    for host in hosts:
        host.binds.append((cloud_image(), SOURCE))
    with manifests.without_vms(hosts):
        start_all()
    wait_for_cluster(hosts)
    for host in hosts:
        # With an empty FAT file system, UEFI starts its shell, and the disk is not reported as incompatible.
        host.succeed("truncate -s 2M /srv/disk; busybox mkdosfs /srv/disk")
        # No guest could run on this firmware.
        host.succeed("truncate -r /usr/share/OVMF/OVMF_CODE.fd /srv/firmware; chmod 644 /srv/*")
    declared = image_manifest(hosts, {"debian": SOURCE, "firmware": "/srv/disk"})
    debian = declared["vms"]["debian"]
    change = f"sed -i 's|echo first-boot|{SERVER}|' share/cloud-init/user-data"
    change += "; echo '#: token /etc/passwd' > bin/*-credentials"
    debian |= {"runners": list({add_changed_runner(host, debian["runners"][0], change) for host in hosts}), "needs": []}
    apply(alpha, edited(hosts, declared, OLD_QEMU, minHealthySeconds=0))
    (ip,) = wait_for_state(alpha, "debian-0", "running", BOOT_TIMEOUT)["addresses"]
    shell = socket.create_connection((ip, 7000), BOOT_TIMEOUT).makefile("rw")
    uefi_shell(alpha, "firmware-0", "set -v volatile 7")
    copies = {vm: set(wait_until_in_sync(hosts, vm)) for vm in ("debian-0", "firmware-0")}
    assert versions() == [10, 10]

with subtest("a rolling reboot takes them to QEMU 11, and no guest reboots"):
    updated = edited(hosts, declared, "s|/usr/share/OVMF/OVMF_CODE.fd|/srv/firmware|", minHealthySeconds=0)
    since = time.strftime("%F %T")
    rebooted, records = [], []
    alpha.succeed("blixard rollout reboot --yes")

    def progress():
        for host in hosts:
            if not host.is_running():
                rebooted.append(host.name)
                (host.root / manifests.MANIFEST).write_text(json.dumps(updated))
                host.start()
        records.append(write_record())
        return len(rebooted) == len(hosts) and status(alpha)

    wait_for("the reboots", progress, lambda seen: seen and seen["healthy"] and not seen["reboots"], BOOT_TIMEOUT)
    assert versions() == [11, 11]
    assert write_record() == len(records) + 1
    assert "volatile = 7" in uefi_shell(alpha, "firmware-0", "set volatile")

with subtest("no volume was copied in full"):
    assert copies == {vm: set(wait_until_in_sync(hosts, vm)) for vm in copies}
    alpha.succeed("blixard volume verify debian firmware --standby", timeout=MAX_WAIT)
    logs = [host.succeed(f"journalctl --unit blixard-relay --since '{since}' --output cat") for host in hosts]
    sent_mib = [int(sent) >> 20 for sent in re.findall(r"debian-0 sent_bytes=(\d+)", str(logs))]
    print(f"    {len(records)} records; resyncs of {sent_mib} MiB")
    assert sent_mib and max(sent_mib) < debian["diskMiB"] / 10

with subtest("a reset of the guest still finds the firmware that it booted with"):
    primary, _ = wait_until_in_sync(hosts, "firmware-0")
    Monitor(primary.path("/var/lib/blixard/vms/firmware-0/firmware-0.sock")).execute("system_reset")
    assert "volatile = 7" not in uefi_shell(alpha, "firmware-0", "set volatile")
