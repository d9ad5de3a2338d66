"""A running guest's ext4 volumes are copied at a single point in time. After a restore, it continues from there."""

import socket
import subprocess

page = "http://192.168.1.140"
HOME = "/var/lib/blixard/vms/disks-0"


def asked(name):
    return int(alpha.execute(f"curl -sf {page}/{name}")[1] or -1)


def said_by_status():
    return beta.execute("blixard status -o wide")[1]


def backups():
    return alpha.succeed("ls /srv/backup/disks-0").split()


def numbers(directory, copy="blixard volume extract"):
    """Returns the first disk's number. The guest writes each number to that disk, and then to the second."""
    read = "e2fsck -p -E journal_only /run/copy >&2; e2fsck -fn /run/copy >&2 && debugfs -R 'cat number' /run/copy"
    first, second = (int(alpha.succeed(f"rm -f /run/copy; {copy} {directory}/disk{disk}.img /run/copy >&2; {read}"))
                     for disk in (0, 1))
    assert second <= first <= second + 1, (directory, first, second)
    return first


def block_jobs():
    with socket.socket(socket.AF_UNIX) as monitor:
        monitor.connect(alpha.path(f"{HOME}/disks-0.sock"))
        monitor.sendall(b'{"execute":"qmp_capabilities"}{"execute":"query-jobs","id":1}')
        return next(reply for reply in map(json.loads, monitor.makefile()) if "id" in reply)["return"]


with subtest("an impossible backup is reported"):
    alpha.root.joinpath(HOME[1:]).mkdir(parents=True)
    for disk in (0, 1):
        image = alpha.root / HOME[1:] / f"disk{disk}.img"
        subprocess.run(["/usr/sbin/mkfs.ext4", "-q", image, "8M"], check=True, stdout=subprocess.DEVNULL)
        image.chmod(0o666)
    start_all()
    wait_for_cluster([alpha, beta], servers=1)
    assert wait_for_vm([alpha, beta], "disks-0") is alpha
    wait_for("the guest to count", lambda: asked("number"), lambda number: number > 0)
    assert alpha.execute("systemctl start blixard-backup")[0] != 0
    said = alpha.succeed("journalctl -u blixard-backup")
    assert "directory /srv/backup does not exist" in said and "hint: check that its disk is mounted" in said, said
    wait_for("the notice", said_by_status, lambda said: "the last backup of disks-0 failed: directory /srv/backup" in said)
    status, said = beta.execute("blixard volume backup disks --to /tmp 2>&1")
    assert status == 1 and "the volumes of disks are on alpha" in said, said

with subtest("a running VM's volumes are backed up at a single point in time, on schedule and from another host"):
    alpha.succeed("mkdir /srv/backup /srv/backup/disks-0 /srv/backup/disks-0/mine")
    made = []
    for host, command in [(alpha, "systemctl start blixard-backup")] + [(beta, "blixard volume backup disks")] * 3:
        before = asked("number")
        host.succeed(command)
        made.append(backups()[-2])
        backed_up = numbers(f"/srv/backup/disks-0/{made[-1]}")
        assert before <= backed_up, (before, backed_up)
        # Retention would otherwise also keep the first backup, as the last that was read in full.
        host.succeed("blixard volume verify disks --latest")
        wait_for("the guest to count on", lambda: asked("number"), lambda number: number > backed_up + 1)
    # The manual backups displace only each other.
    assert backups() == [made[0], *made[2:], "mine"], (backups(), made)

with subtest("what a killed backup leaves in QEMU is removed"):
    # Only a plain image exceeds this limit.
    alpha.succeed("mkdir /srv/plain")
    alpha.fail("prlimit --core=0 --fsize=100000 blixard volume backup disks --to /srv/plain")
    wait_for("the cleanup", lambda: beta.succeed("blixard volume jobs"), lambda said: "the job was killed" in said)
    assert block_jobs() == []

with subtest("an overdue backup is a problem"):
    late = "disks-0 has no recent backup\n    hint: see `journalctl -u 'blixard-backup*'` on alpha"
    assert late not in said_by_status()
    alpha.succeed("blixard volume backup disks --to /srv/backup --next-within 1s")
    wait_for("the problem", said_by_status, lambda said: late in said)
    alpha.succeed("blixard volume backup --to /srv/backup")
    wait_for("its end", said_by_status, lambda said: "backup of" not in said and late not in said)
    backed_up = numbers(f"/srv/backup/disks-0/{backups()[-2]}")

with subtest("a snapshot of a running VM is from a single point in time"):
    before = asked("number")
    beta.succeed("blixard volume snapshot disks now")
    assert numbers("/var/lib/blixard/vms/.snapshots/disks-0/now") >= before

with subtest("a restored VM continues from its backup"):
    refused = alpha.execute("blixard volume restore disks --from /srv/backup 2>&1")
    expected = "disks-0 is running\nhint: stop the VM first with `blixard vm stop disks`"
    assert refused[0] == 1 and expected in refused[1], refused
    said = beta.succeed("blixard volume restore disks --restart", timeout=MAX_WAIT)
    assert f"the previous volumes are in {HOME}.given-up-1" in said, said
    began = wait_for("the guest to begin", lambda: asked("began"), lambda number: number >= 0)
    assert began == backed_up < numbers(f"{HOME}.given-up-1", copy="cp"), (began, backed_up)

with subtest("a backup warns that its target is nearly full"):
    alpha.succeed("mount -t tmpfs -o size=200m tmpfs /srv/backup", "fallocate -l 181M /srv/backup/filler")
    alpha.succeed("systemctl start blixard-backup")
    wait_for("the warning", said_by_status, lambda said: "disk-space-low: the file system of /srv/backup on alpha" in said)
