"""A running VM's volumes are backed up at a single point in time. The restored VM continues from that point."""

page = "http://192.168.1.140"


def asked(name):
    return int(alpha.execute(f"curl -sf {page}/{name}")[1] or -1)


def said_by_status():
    return beta.execute("blixard status -o wide")[1]


def backups():
    return alpha.succeed("ls /srv/backup/disks-0").split()


def numbers(directory):
    """Returns the numbers on both disks. The guest writes each number to the first disk, then to the second."""
    return [int(alpha.succeed(f"head -n 1 {directory}/disk{disk}.img")) for disk in (0, 1)]


with subtest("an impossible backup is reported"):
    start_all()
    wait_for_cluster([alpha, beta], servers=1)
    assert wait_for_vm([alpha, beta], "disks-0") is alpha
    wait_for("the guest to count", lambda: asked("number"), lambda number: number > 0)
    assert alpha.execute("systemctl start blixard-backup")[0] != 0
    said = alpha.succeed("journalctl -u blixard-backup")
    assert "directory /srv/backup does not exist" in said and "hint: check that its disk is mounted" in said, said
    status, said = beta.execute("blixard volume backup disks --to /tmp 2>&1")
    assert status == 1 and "the volumes of disks are on alpha" in said, said

with subtest("a running VM's volumes are backed up at a single point in time"):
    alpha.succeed("mkdir /srv/backup /srv/backup/disks-0 /srv/backup/disks-0/mine")
    for _ in range(3):
        before = asked("number")
        alpha.succeed("systemctl start blixard-backup")
        newest = backups()[-2]
        first, second = numbers(f"/srv/backup/disks-0/{newest}")
        assert before <= second <= first <= second + 1, (before, first, second)
        wait_for("the guest to count on", lambda: asked("number"), lambda number: number > first + 1)
    assert len(backups()) == 3 and backups()[-1] == "mine", backups()

with subtest("an overdue backup is a problem"):
    late = "disks-0 has no recent backup\n    hint: see `journalctl -u blixard-backup` on alpha"
    assert late not in said_by_status()
    alpha.succeed("blixard volume backup disks --to /srv/backup --next-within 1s")
    wait_for("the problem", said_by_status, lambda said: late in said)
    alpha.succeed("blixard volume backup --to /srv/backup")
    wait_for("its end", said_by_status, lambda said: late not in said)
    first = numbers(f"/srv/backup/disks-0/{backups()[-2]}")[0]

with subtest("a restored VM continues from its backup"):
    refused = alpha.execute("blixard volume restore disks --from /srv/backup 2>&1")
    expected = "disks-0 is running\nhint: stop the VM first with `blixard vm stop disks`"
    assert refused[0] == 1 and expected in refused[1], refused
    alpha.succeed("blixard vm stop disks", timeout=MAX_WAIT)
    said = alpha.succeed("blixard volume restore disks --from /srv/backup", timeout=MAX_WAIT)
    assert "the previous volumes are in /var/lib/blixard/vms/disks-0.given-up-1" in said, said
    last = numbers("/var/lib/blixard/vms/disks-0.given-up-1")[0]
    alpha.succeed("blixard vm start disks", timeout=MAX_WAIT)
    began = wait_for("the guest to begin", lambda: asked("began"), lambda number: number >= 0)
    assert began == first < last, (began, first, last)
