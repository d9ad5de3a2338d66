"""What parts share, after the scenarios' prelude."""

import shlex
from concurrent.futures import ThreadPoolExecutor

from guests.qmp import Monitor

servers = [alpha, beta, gamma]
IDLE = {"microvm-run": "#!/bin/sh\nexec sleep infinity\n", "microvm-shutdown": "#!/bin/sh\nkill $MAINPID\n"}
ROUND_TIMEOUT = 120
MANAGED = "/var/lib/blixard/vms/cache-0"
# A guest that is migrated by hand has this directory, this port, and the same limits as the one that Blixard migrates.
UNMANAGED = "/run/by-hand"
PORT = 4444
LIMITS = {"downtime-limit": 100, "max-bandwidth": 100 << 20}
# Replaces a runner's connection to the rig by a monitor for its events.
OBSERVED = ("-chardev file,id=rig,path=/dev/null "
            "-chardev socket,id=events,path=events.sock,server=on,wait=off -mon chardev=events,mode=control")


def idle_runners(host, count):
    """So many runners in that host's store that do nothing, so that no guest's boot is measured; the same on every host."""
    host.succeed("mkdir -p /tmp/idle-0/bin")
    for program, text in IDLE.items():
        host.succeed(f"printf %s {shlex.quote(text)} > /tmp/idle-0/bin/{program}; chmod 755 /tmp/idle-0/bin/{program}")
    last = count - 1
    host.succeed(f"for k in $(seq {last}); do cp -r /tmp/idle-0 /tmp/idle-$k; done")
    return host.succeed(f"nix-store --add $(seq --format=/tmp/idle-%.0f 0 {last})").split()


class Reloads:
    """How often PID 1 of these hosts has read its units anew since; by its own word, which is tried out first."""

    def __init__(self, hosts):
        self.hosts, self.before = hosts, 0
        before = self.count()
        for host in hosts:
            host.succeed("systemctl daemon-reload")
        self.before = self.count()
        assert self.before == before + len(hosts), f"{self.before} reloads are seen, after {before} and one of each host"

    def count(self):
        look = "journalctl --boot --output=cat _PID=1 | grep --count '^Reloading' || true"
        return sum(int(host.succeed(look)) for host in self.hosts) - self.before


def start_cluster():
    """All hosts, as one cluster."""
    start_all()
    wait_for_cluster(servers)
    wait_for("the workers", lambda: [node["name"] for node in status(alpha)["nodes"]], lambda seen: len(seen) == len(machines))


def start_by_hand(runner, host, arguments=""):
    host.succeed(f"{runner}/bin/tap-up && install -d -o blixard-vm {UNMANAGED} && systemd-run --collect --unit=by-hand "
                 f"--uid=blixard-vm --gid=kvm --working-directory={UNMANAGED} {runner}/bin/microvm-run {arguments}")


def add_twin_runners(host, memory_mib, data_mib):
    """Returns the runner of the cluster's guest, and that of the other."""
    data = host.succeed(f"cd /var/tmp; head -c {data_mib}M < <(yes) > data && nix-store --add data && rm data").strip()
    arguments = f"-device loader,file={data},addr=0x8000000,force-raw=on {OBSERVED}"
    console = "socket,id=stdio,path=console.sock,server=on,wait=off,logfile=console.log"
    edits = (f"/BLIXARD_INCOMING/d; s/-m 128M/-m {memory_mib}M/; s|-chardev socket,id=rig,[^ ]*|{arguments}|; "
             f"s|stdio,id=stdio,signal=off|{console}|")
    change = f"sed -i '{edits}' bin/microvm-run"
    managed = add_changed_runner(host, host.succeed("ls -d /nix/store/*-microvm-qemu-cache-0").strip(), change)
    return managed, add_changed_runner(host, managed, "sed -i s/cache-0/by-hand/g bin/*")


def start_twin_guests(memory_mib, data_mib):
    """Returns the workers, of which the first runs both guests, and the runner of the one that is migrated by hand."""
    start_cluster()
    workers = [delta, epsilon]
    ((managed, unmanaged),) = {add_twin_runners(host, memory_mib, data_mib) for host in workers}
    for server in servers:
        alpha.succeed(f"blixard node cordon {server.name}")
    spec = manifest(alpha)["vms"]["web"] | {"runners": [managed], "memoryMiB": memory_mib, "memoryOverheadMiB": 1024}
    apply(alpha, manifest(alpha) | {"vms": {"cache": spec}})
    if wait_for_vm(workers, "cache-0") is epsilon:
        workers.reverse()
    start_by_hand(unmanaged, workers[0])
    for directory in (MANAGED, UNMANAGED):
        workers[0].wait_until_succeeds(f"grep 'built-in shell' {directory}/console.log", timeout=MAX_WAIT)
    return workers, unmanaged


def monitor(host, directory):
    return Monitor(str(host.path(f"{directory}/events.sock")))


def migrate_by_hand(runner, source, target):
    """Returns the pause and the total time in seconds."""
    sender, began = monitor(source, UNMANAGED), time.monotonic()
    start_by_hand(runner, target, f"-incoming tcp:0.0.0.0:{PORT}")
    receiver = monitor(target, UNMANAGED)
    sender.execute("migrate-set-parameters", LIMITS)
    sender.execute("migrate", {"uri": f"tcp:{host_address(target)}:{PORT}"})
    pause, total = receiver.wait_for_event("RESUME") - sender.wait_for_event("STOP"), time.monotonic() - began
    source.succeed(f"systemctl stop by-hand && {runner}/bin/tap-down")
    return pause, total


def migrate_by_cluster(instance, source, target):
    """Returns the pause and the total time in seconds."""
    directory = f"/var/lib/blixard/vms/{instance}"
    sender, began = monitor(source, directory), time.monotonic()
    with ThreadPoolExecutor() as pool:
        receiver = pool.submit(monitor, target, directory)
        alpha.succeed(f"blixard vm move {instance} --to {target.name} --live --bandwidth-mib 100 --yes", timeout=ROUND_TIMEOUT)
    total = time.monotonic() - began
    assert wait_for_no_migration([source, target], instance) is target
    return receiver.result().wait_for_event("RESUME") - sender.wait_for_event("STOP"), total


def host_address(host):
    return row(status(alpha)["nodes"], "name", host.name)["address"].rpartition(":")[0]
