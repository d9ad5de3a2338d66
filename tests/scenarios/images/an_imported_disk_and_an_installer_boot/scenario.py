"""Guests with a BIOS boot from an imported disk and from a CD-ROM, on each kind of disk controller and machine type."""

import struct

from image_vms import boot_sector, image_manifest, uefi_shell, write

hosts = [alpha, beta]
SECTOR = 2048


def installer():
    """Returns an ISO image with an El Torito boot record, and no files."""
    primary = b"\x01CD001\x01".ljust(80, b"\0") + struct.pack("<I", 20).ljust(48, b"\0") + struct.pack("<H", SECTOR)
    record = b"\0CD001\x01EL TORITO SPECIFICATION".ljust(71, b"\0") + struct.pack("<I", 18)
    catalog = b"\x01".ljust(28, b"\0") + b"\xaa\x55\x55\xaa" + struct.pack("<B5xHI", 0x88, 4, 19)
    sectors = [primary, record, catalog, boot_sector("installer")]
    return bytes(16 * SECTOR) + b"".join(sector.ljust(SECTOR, b"\0") for sector in sectors)


def wait_for_line(instance, line):
    alpha.wait_until_succeeds(f"blixard logs {instance} | grep -E '{line}'")


with subtest("a VM whose disk was not imported does not start, and says so"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    for host in hosts:
        write(host, "/srv/installer.iso", installer())
    alpha.succeed("blixard check-image /srv/installer.iso --cdrom")
    apply(alpha, image_manifest(hosts, {"imported": "", "installer": "/srv/installer.iso"}))
    wait_for_line("imported-0", "root.img does not exist")

with subtest("it boots from SCSI after the import that the hint names"):
    home = named(hosts, row(status(alpha)["vms"], "instance", "imported-0")["volumesNode"])
    (other,) = [host for host in hosts if host is not home]
    assert "blixard vm stop" in home.fail("blixard volume import imported /srv/installer.iso --whole-disk 2>&1")
    alpha.succeed("blixard vm stop imported --wait")
    assert f"import on {home.name}" in other.fail("blixard volume import imported /srv/installer.iso --whole-disk 2>&1")
    write(home, "/srv/disk.raw", boot_sector("imported disk"))
    home.succeed("cd /srv; truncate -s 2M disk.raw; qemu-img convert -O qcow2 disk.raw disk.qcow2")
    assert "--whole-disk" in home.fail("blixard volume import other /srv/disk.qcow2 2>&1")
    said = home.succeed("cat /srv/disk.qcow2 | blixard volume import imported - --whole-disk 2>&1")
    assert "image.sizeMiB = 2" in said and "vm start imported" in said and "image.firmware" not in said, said
    assert 'image.firmware = "bios"' in home.succeed("blixard volume import undeclared /srv/disk.qcow2 --whole-disk 2>&1")
    alpha.succeed("blixard vm start imported")
    wait_for_line("imported-0", "imported disk$")
    sizes = home.succeed("cd /var/lib/blixard/vms/imported-0; stat -c %s root.img disk1.img").split()
    assert sizes == [str(4 << 20), str(2 << 20)]
    assert "declares no source" in alpha.fail("blixard volume reseed imported --restart --yes 2>&1")

with subtest("another import replaces the disk, and sets it aside"):
    alpha.succeed("blixard vm stop imported --force")
    write(home, "/srv/disk.raw", boot_sector("right disk"))
    home.succeed("truncate -s 2M /srv/disk.raw")
    assert "--replace" in home.fail("blixard volume import imported /srv/disk.raw --whole-disk 2>&1")
    home.succeed("blixard volume import imported /srv/disk.raw --whole-disk --replace", "blixard vm start imported")
    wait_for_line("imported-0", "right disk$")
    sizes = home.succeed("cd /var/lib/blixard/vms; stat -c %s imported-0.given-up-1/root.img imported-0/disk1.img").split()
    assert sizes == [str(4 << 20), str(2 << 20)]

with subtest("an installer boots with an empty SATA disk, which is replicated and migrates"):
    wait_for_line("installer-0", "installer$")
    primary, standby = wait_until_in_sync(hosts, "installer-0")
    migrate(alpha, "installer-0", standby)
    primary, standby = wait_until_in_sync(hosts, "installer-0")

with subtest("the disk boots once it has a system"):
    alpha.succeed("blixard vm stop installer --wait")
    write(primary, "/srv/system", boot_sector("installed system"))
    primary.succeed("dd if=/srv/system of=/var/lib/blixard/vms/installer-0/root.img conv=notrunc")
    alpha.succeed("blixard vm start installer")
    wait_for_line("installer-0", "installed system$")

with subtest("UEFI finds the partition of a disk with large sectors, and user data without a header is reported"):
    for host in hosts:
        host.succeed("cd /srv; truncate -s 4M large; printf 'g\\nn\\n\\n\\n\\nw\\n' | fdisk -b 4096 large; chmod 644 large")
        write(host, "/srv/user-data", b"password: hunter2\n")
    assert "image.sectorSize" in alpha.fail("blixard check-image /srv/large --sector-size 512 2>&1")
    apply(alpha, image_manifest(hosts, {"sectors": "/srv/large"}))
    assert "/srv/user-data" in wait_for_problem(alpha, "user-data-ignored")["message"]
    wait_for_line("sectors-0", "will ignore the user data")
    assert "HD(1,GPT" in uefi_shell(alpha, "sectors-0", "map -r").replace("\n", "")

with subtest("`explain` and the plan of a reboot name what the host has lost since it started the guest"):
    home = named(hosts, wait_for_state(alpha, "sectors-0", "running")["node"])
    home.succeed("rm /srv/user-data")
    wait_for("the plan", lambda: alpha.succeed(f"blixard node reboot {home.name} --dry-run 2>&1"),
             lambda plan: "has rebooted and provides file:/srv/user-data again" in plan)
    alpha.succeed(f"blixard explain sectors | grep '^  {home.name}: .*/srv/user-data'")
    assert "stop the VM first" in alpha.fail("blixard volume reseed sectors --restart --yes 2>&1")

with subtest("after an undone reseed, the plan of a rollback names the snapshot that it passes over"):
    home.succeed("blixard vm stop sectors --force", "blixard volume snapshot sectors before",
                 "blixard volume reseed sectors --yes", "blixard volume snapshot sectors after")
    home.wait_until_succeeds("blixard volume ls | grep sectors-0.given-up-1")
    home.succeed(f"blixard volume restore-copy sectors-0.given-up-1 --on {home.name} --yes")
    plan = home.succeed("blixard volume rollback sectors --dry-run 2>&1")
    assert "from snapshot before" in plan and "after is newer" in plan, plan

with subtest("a job that is killed after it has replaced the volumes says so"):
    write(home, "/srv/user-data", b"#cloud-config\n")
    never_ready = image_manifest(hosts, {"sectors": "/srv/large"})
    never_ready["vms"]["sectors"]["ready"] = "exec:true"
    apply(alpha, never_ready)
    job = json.loads(home.succeed("blixard volume reseed sectors --restart --yes --no-wait --json"))["jobs"][0]["id"]
    home.wait_until_succeeds(f"blixard volume jobs | grep '{job}.*start'")
    home.succeed(f"systemctl kill --signal KILL blixard-volume-job@{job}")
    home.wait_until_succeeds("blixard volume jobs --json | grep 'after it had replaced'")
