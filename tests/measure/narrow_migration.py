"""Whether the leases and a replicated volume withstand live migrations on links far below their reported speed.

A guest migrates with the default limit from the volume's primary to its standby, and back. The target leads the cluster.
"""

from concurrent.futures import ThreadPoolExecutor

from ledger import NetworkLedger
from machine import Machine
from machines.slowness import narrow_link, use_cubic

# A veth pair reports 10 Gbit/s. Emulated hosts could not saturate a tenth of that.
RATE = "200mbit"
QUEUE_MS = 400
# Each migration then outlasts a lease, and the time for which a write waits for the standby.
MEMORY_MIB = 576
hosts = [alpha, beta, gamma]


def add_full_guest(host: Machine) -> str:
    """Returns a runner whose QEMU has data in all of its memory."""
    qemu = host.succeed("ls /nix/store/*-qemu/bin/qemu-system-x86_64").strip()
    data = host.succeed("cd /var/tmp; head -c 64M < <(yes) > data; nix-store --add data; rm data").strip()
    loaders = " ".join(f"-device loader,file={data},addr={at << 20},force-raw=on" for at in range(64, MEMORY_MIB, 64))
    options = f"-M microvm -accel tcg,tb-size=8 -m {MEMORY_MIB}M -nodefaults -display none -qmp unix:qmp.sock,server,nowait"
    plain = add_stand_in_runner(host, "full", "qemu", f"exec {qemu} -name full-0 {options} {loaders}",
                                'kill "$MAINPID"')
    return str(add_changed_runner(host, plain, "rm share/microvm/vsock-cid"))


def faults() -> int:
    """Returns how often a guest was suspended or killed, or a copy has left sync."""
    stops = sum(vm["suspensions"] + vm["fenceKills"] for vm in status(alpha)["vms"])
    return int(stops + alpha.succeed("blixard events --json").count('"out-of-sync"'))


network.attach_rig()
ledger = NetworkLedger(hosts, "mail-0")
for host in hosts:
    config = host.root / "etc/blixard/config.toml"
    larger = config.read_text().replace("memory_mib = 2048", "memory_mib = 8192").replace("cpus = 2", "cpus = 4")
    config.write_text(larger)
    host.start()
    use_cubic(host)
wait_for_cluster(hosts)
primary, standby = wait_until_in_sync(hosts, "mail-0")
ledger.wait_for_writes()

(runner,) = {add_full_guest(host) for host in (primary, standby)}
others = [host.name for host in hosts if host is not primary]
alpha.succeed(*(f"blixard node cordon {name}" for name in others))
full = {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 2, "kvm": False,
        "memoryMiB": MEMORY_MIB, "memoryOverheadMiB": MEMORY_MIB + 1024, "minHealthySeconds": 0}
apply(alpha, manifest(alpha) | {"vms": manifest(alpha)["vms"] | {"full": full}})
wait_for_state(alpha, "full-0", "running")
alpha.succeed(*(f"blixard node uncordon {name}" for name in others))

before = faults()
for target in (standby, primary):
    lead_from(target, hosts)
    ledger.take_longest_stall()
    began = time.monotonic()
    with narrow_link(target, QUEUE_MS, RATE), ThreadPoolExecutor() as pool:
        migration = pool.submit(migrate, alpha, "full-0", target)
        while not migration.done():
            ledger.wait_for_writes()
        migration.result()
    stall_ms = ledger.take_longest_stall() * 1000
    print(f"  to {target.name}: {time.monotonic() - began:.1f} s; the slowest replicated write took {stall_ms:.0f} ms")
    wait_for_no_migration(hosts, "full-0")

ledger.check()
report.at_most("suspended guests and copies out of sync", [faults() - before], gate=0, goal=0)
