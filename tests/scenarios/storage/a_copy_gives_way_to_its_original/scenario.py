"""A test copy ends when its original or its host needs anything that it uses, and leaves nothing behind."""

from power import Disk

VOLUMES = "/var/lib/blixard/vms"
# The guest is a boot sector that overwrites another block of its disk at each timer tick; see a_guest_waits_out_a_full_disk.
CODE = bytes.fromhex("31c0 8ed8 fb 668306287c08 be207c b80043 b280 cd13 f4 ebed")
BOOT_SECTOR = (CODE.ljust(32, b"\0") + bytes.fromhex("1000 0100 007c 0000")).ljust(510, b"\0") + b"\x55\xaa"
QEMU = (
    "exec /usr/bin/qemu-system-x86_64 -accel tcg,tb-size=8 -m 16 -nodefaults -display none"
    " -qmp unix:db.sock,server,nowait"
)
RUN = (
    f"[ -e data.img ] || /usr/bin/cp /srv/seed.img data.img\n{QEMU}"
    " -drive id=vda,format=raw,file=data.img,if=none -device virtio-blk-pci,drive=vda"
)


def declare(**vms):
    common = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "kvm": False, "failover": "manual",
              "stopTimeoutSeconds": 1, "memoryMiB": 600, "memoryOverheadMiB": 0}
    wanted = manifest(alpha) | {"vms": {name: common | own for name, own in vms.items()}}
    alpha.succeed(f"cat > /run/next.json <<'END'\n{json.dumps(wanted)}\nEND")
    return "/run/next.json"


def start_copy(options=""):
    """Starts `blixard vm try` as a unit, whose standard input stays open. Returns the unit of its job."""
    command = f"exec blixard vm try db {options} 0<> /run/keys > /run/try.log 2>&1"
    alpha.succeed(f"rm -f /run/try.log; systemd-run --collect --unit try sh -c '{command}'")
    wait_for("the copy", lambda: alpha.execute("cat /run/try.log")[1], lambda log: "no readiness check" in log)
    return f"blixard-volume-job@{json.loads(alpha.succeed('blixard volume jobs --json'))['jobs'][-1]['id']}"


def wait_for_end(reason):
    alpha.wait_until_fails("systemctl is-active try", timeout=MAX_WAIT)
    log = alpha.succeed("cat /run/try.log")
    assert reason in log, log
    assert not leftovers(), leftovers()


def leftovers():
    """Returns the units and files of copies, and the overlays in the original."""
    return alpha.execute(f"systemctl list-units --plain --no-legend 'blixard-trial@*'; ls -A {VOLUMES}/.trials; "
                         "ls -d /run/blixard/volume-jobs/*.trial 2>/dev/null; "
                         "for pid in $(pgrep qemu-system); do ls -l /proc/$pid/fd | grep '/vms/.*deleted'; done")[1]


def wait_for_writes():
    def modified():
        return alpha.succeed(f"stat -c %y {VOLUMES}/db-0/data.img")

    before = modified()
    wait_for("the original to write", modified, lambda now: now != before)


with subtest("a VM with a volume runs"):
    Disk(alpha, VOLUMES)
    alpha.start()
    wait_for_cluster([alpha])
    octal = "".join(f"\\{byte:o}" for byte in BOOT_SECTOR)
    alpha.succeed(f"mkfifo /run/keys; (printf '{octal}'; head -c 48M /dev/urandom) | head -c 48M > /srv/seed.img")
    db = {"runners": [add_stand_in_runner(alpha, "db", "qemu", RUN)], "diskMiB": 48}
    alpha.succeed(f"blixard apply {declare(db=db)}")
    wait_for_state(alpha, "db-0", "running")
    alpha.wait_until_succeeds("blixard volume ls | grep db-0")

with subtest("a snapshot of the original ends a copy, and so does its time limit"):
    start_copy()
    assert all(part in leftovers() for part in ["blixard-trial@", "\ndb-0.", ".trial\n", "/vms/#"]), leftovers()
    assert "another" in alpha.fail("blixard vm try db 2>&1 < /dev/null")
    limits = alpha.succeed("systemctl show --value -p MemoryMax -p CPUQuotaPerSecUSec 'blixard-trial@*'").split()
    assert len(limits) == 2 and "infinity" not in limits, limits
    alpha.succeed("blixard volume snapshot db", timeout=MAX_WAIT)
    wait_for_end("error: the copy was ended: a backup, snapshot, restore or move needs the volumes of the original")
    alpha.wait_until_succeeds("blixard events | grep 'test copy of db-0 cancelled'")
    start_copy("--snapshot --timeout 2s")
    wait_for_end("time limit")

with subtest("a missing target is named"):
    refusal = alpha.fail("blixard vm try db --backup --target restic 2>&1 < /dev/null")
    assert "cannot start a test copy of db-0: alpha has no restic repository" in refusal, refusal

with subtest("a killed job leaves nothing behind"):
    alpha.succeed(f"systemctl kill --signal KILL {start_copy()}")
    wait_for_end("the job was killed")

with subtest("an instance that needs the memory ends a copy, and the next one is refused"):
    start_copy()
    big = {"runners": [add_stand_in_runner(alpha, "big", "qemu", "exec /usr/bin/tail -f /dev/null")]}
    alpha.succeed(f"blixard apply {declare(db=db, big=big)}")
    wait_for_end("an instance needs its memory")
    assert "but alpha has only" in alpha.fail("blixard vm try db 2>&1 < /dev/null")
    alpha.succeed(f"blixard apply {declare(db=db)}")
    wait_for("its removal", lambda: row(status(alpha)["vms"], "instance", "big-0"), lambda vm: not vm)

with subtest("what proves nothing is not rehearsed"):
    def rehearse(**changes):
        code, output = alpha.execute(f"blixard plan --rehearse {declare(db=db | changes)}", timeout=MAX_WAIT)
        assert code == 3, (code, output)
        return output

    share = add_stand_in_runner(alpha, "share", "qemu", f"{RUN} -virtfs local,path=/srv,mount_tag=a,security_model=none")
    assert "db-0: not rehearsed: it cannot be isolated: it can write to the share /srv" in rehearse(runners=[share])
    changed = add_stand_in_runner(alpha, "changed", "qemu", f"{RUN} -name changed")
    assert "not rehearsed: it has no readiness check" in rehearse(runners=[changed])

with subtest("a system that fails without a network is not rehearsed, because the current one does too"):
    needs_route = f'[ "$(/usr/bin/wc -l < /proc/net/route)" -gt 1 ] || exit 9\n{QEMU}'
    old, new = [{"runners": [add_stand_in_runner(alpha, name, "qemu", needs_route)], "ready": "tcp://192.168.1.1:7420",
                 "memoryMiB": 100} for name in ["old", "new"]]
    alpha.succeed(f"blixard apply {declare(db=db, client=old)}")
    alpha.wait_until_succeeds("pgrep --count qemu-system | grep -x 2", timeout=MAX_WAIT)
    code, output = alpha.execute(f"blixard plan --rehearse {declare(db=db, client=new)}", timeout=MAX_WAIT)
    assert code == 3 and "client-0: not rehearsed: it does not become ready in isolation" in output, (code, output)

with subtest("an interrupted rehearsal ends its copy"):
    silent = new | {"runners": [add_stand_in_runner(alpha, "silent", "qemu", QEMU)]}
    alpha.succeed(f"systemd-run --collect --unit try sh -c 'exec blixard plan --rehearse {declare(db=db, client=silent)} "
                  "> /run/try.log 2>&1'")
    alpha.wait_until_succeeds("pgrep --count qemu-system | grep -x 3", timeout=MAX_WAIT)
    alpha.succeed("systemctl kill --signal INT try")
    wait_for_end("the tests were interrupted")

with subtest("a full overlay breaks the copy, and never pauses the original"):
    job = start_copy()
    # The job would end the copy before the disk is full.
    alpha.succeed(f"systemctl kill --signal STOP {job}")
    alpha.fail(f"fallocate --length 2G {VOLUMES}/filler", f"cat /dev/zero > {VOLUMES}/rest")
    read = f"qemu-io -r -f raw -c 'read 0 512' 'nbd+unix:///blixard-backup-0?socket={VOLUMES}/db-0/backup.sock' 2>&1"
    wait_for("the view to break", lambda: alpha.execute(read)[1], lambda output: "read failed" in output)
    wait_for_writes()
    alpha.succeed(f"systemctl kill --signal CONT {job}")
    wait_for_end("the disk of the volumes is almost full")
    assert "MiB free" in alpha.fail("blixard vm try db 2>&1 < /dev/null")
    alpha.succeed(f"rm {VOLUMES}/filler {VOLUMES}/rest")

with subtest("a stop of the original ends a copy, and so does its start"):
    start_copy()
    alpha.succeed("blixard vm stop db --wait", timeout=MAX_WAIT)
    wait_for_end("the original has stopped")
    start_copy()
    alpha.succeed("blixard vm start db --wait", timeout=MAX_WAIT)
    wait_for_end("the original has started")

with subtest("a crash of the original ends a copy, and leaves no socket"):
    start_copy()
    alpha.succeed(f"test -S {VOLUMES}/db-0/backup.sock", f"systemctl kill --signal KILL {unit(alpha, 'db-0')}")
    wait_for_end("the original has stopped")
    alpha.fail(f"test -e {VOLUMES}/db-0/backup.sock")
    wait_for_writes()

with subtest("a power failure leaves nothing behind"):
    start_copy()
    alpha.crash()
    alpha.start()
    wait_for_cluster([alpha])
    wait_for("the cleanup", leftovers, lambda seen: not seen)
