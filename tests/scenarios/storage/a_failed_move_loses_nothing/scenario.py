"""A hypervisor that cannot mirror is moved in two passes, and a move that cannot succeed leaves its VM running."""

from power import Power

DATA = "/var/lib/blixard"
VMS = f"{DATA}/vms"
DIRECTORY = f"{VMS}/db-0"
# It writes until it is stopped, and once more while it shuts down.
RUN = """[ -e data.img ] || { head -c 24M /dev/urandom > data.img; truncate -s 64M data.img; }
[ -e seed.iso ] || head -c 4096 /dev/urandom > seed.iso
echo $$ > pid
trap 'echo stopped | dd of=data.img bs=1M seek=40 conv=notrunc status=none; md5sum data.img seed.iso; exit' USR1
md5sum data.img seed.iso
grep -q ^crash seed.iso && exit 1
while sleep 0.2; do head -c 512 /dev/urandom | dd of=data.img bs=1M seek=3 conv=notrunc status=none; done"""
SHUTDOWN = "pid=$(cat pid); kill -USR1 $pid; while [ -e /proc/$pid ]; do sleep 0.1; done"

hosts = [alpha, beta]
power = Power([beta])  # for a small disk


def checksums(host):
    """Returns what the guest has printed at its latest start or stop on a host."""
    lines = host.succeed("journalctl --sync; journalctl --output cat --unit blixard-vm@db-0.service").splitlines()
    return [line for line in lines if line.endswith(("  data.img", "  seed.iso"))][-2:]


def move(source, target):
    before = checksums(target)
    alpha.succeed(f"blixard vm move db --to {target.name}", timeout=MAX_WAIT)
    started = wait_for("the start", lambda: checksums(target), lambda seen: len(seen) == 2 and seen != before)
    wait_for("the same data", lambda: checksums(target), lambda seen: seen == checksums(source))
    assert target.succeed(f"stat -c %U {DIRECTORY} {DIRECTORY}/data.img").split() == ["blixard-vm"] * 2, started


def fail_to_move(cause):
    running = process(alpha, "db-0")
    said = alpha.fail("blixard vm move db --to beta 2>&1", timeout=MAX_WAIT)
    assert cause in said, said
    assert process(alpha, "db-0") == running and not standby_of(alpha, "db-0")
    beta.wait_until_fails(f"test -e {VMS}/.standby/db-0", timeout=MAX_WAIT)


with subtest("a VM with a volume runs under another hypervisor"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    runner, _ = (add_stand_in_runner(host, "db", "firecracker", RUN, SHUTDOWN) for host in hosts)
    spec = {"runners": [runner], "system": "x86_64-linux", "hypervisor": "firecracker", "kvm": False}
    alpha.wait_until_succeeds("blixard node cordon beta", timeout=MAX_WAIT)
    declared = manifest(alpha) | {"vms": {"db": spec | {"vcpus": 1, "memoryMiB": 64, "diskMiB": 64}}}
    apply(alpha, declared)
    wait_for_state(alpha, "db-0", "running")
    alpha.wait_until_succeeds("blixard volume ls | grep db-0", timeout=MAX_WAIT)
    alpha.succeed("blixard node uncordon beta")

with subtest("a target without space is refused before the VM stops"):
    free_mib = int(beta.succeed(f"df --output=avail -m {DATA} | tail -1"))
    beta.succeed(f"fallocate -l {free_mib - 8}M {DATA}/ballast")
    fail_to_move("MiB free")
    beta.succeed(f"rm {DATA}/ballast")

with subtest("data that a copy would leave behind is refused"):
    alpha.succeed(f"mkdir {DIRECTORY}/uploads && touch {DIRECTORY}/uploads/photo")
    fail_to_move("uploads")
    alpha.succeed(f"rm -r {DIRECTORY}/uploads")

with subtest("the move takes the last write and the seed along, and can be reversed at once"):
    move(alpha, beta)
    move(beta, alpha)
    beta.wait_until_fails(f"test -e {DIRECTORY}/data.img", timeout=MAX_WAIT)

with subtest("renaming the VM ends its move, and its volumes stay on the source"):
    alpha.succeed("blixard vm move db --to beta --bandwidth-mib 1 --no-wait")
    wait_for("the copy to begin", lambda: standby_of(alpha, "db-0"), lambda seen: seen.get("sentBytes"))
    apply(alpha, declared | {"vms": {"renamed": declared["vms"]["db"]}})
    wait_for("db-0 to go", lambda: [vm["instance"] for vm in status(alpha)["vms"]], lambda seen: seen == ["renamed-0"])
    beta.wait_until_fails(f"test -e {VMS}/.standby/db-0", timeout=MAX_WAIT)
    assert alpha.succeed(f"cd {DIRECTORY} && md5sum data.img seed.iso").splitlines() == checksums(alpha)
    apply(alpha, declared)
    assert wait_for_state(alpha, "db-0", "running")["node"] == "alpha"
    assert not standby_of(alpha, "db-0")

with subtest("a VM in a crash loop moves"):
    alpha.succeed(f"printf 'crash\\n' | dd of={DIRECTORY}/seed.iso conv=notrunc,nocreat")
    alpha.succeed(f"systemctl kill --signal KILL {unit(alpha, 'db-0')}")
    wait_for("two restarts", lambda: row(status(alpha)["vms"], "instance", "db-0"), lambda vm: vm["restarts"] >= 2)
    expected = alpha.succeed(f"cd {DIRECTORY} && md5sum data.img seed.iso").splitlines()
    alpha.succeed("blixard vm move db --to beta --no-wait")
    wait_for("a start on beta with the same data", lambda: checksums(beta), lambda seen: seen == expected)
