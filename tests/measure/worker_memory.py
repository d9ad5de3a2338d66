"""The resident memory of a worker's agent that runs 20 VMs, in a small cluster and among 100,000 VMs."""

import re

LOCAL_VMS, ALL_VMS = 20, 100_000
IDLE_SECONDS = 30
workers = [delta, epsilon]


def resident_mb(host, field="VmRSS"):
    process = host.succeed(f"cat /proc/{host.get_unit_property('blixard.service', 'MainPID')}/status")
    return int(re.search(rf"^{field}:\s+(\d+) kB$", process, re.MULTILINE)[1]) * 1024 / 1e6


def running_vms(host):
    return host.succeed("systemctl list-units --state=running --no-legend 'blixard-auto@*'").count("\n")


def measure(title, vms):
    apply(alpha, manifest(alpha) | {"vms": vms})
    wait_for("all local VMs", lambda: [running_vms(host) for host in workers], lambda seen: seen == [LOCAL_VMS] * 2)
    time.sleep(IDLE_SECONDS)
    print(f"{title}, anonymous MB:", ", ".join(f"{resident_mb(host, 'RssAnon'):.1f}" for host in workers))
    print(f"{title}, resident MB:", ", ".join(f"{resident_mb(host):.1f}" for host in workers))


start_cluster()
for server in servers:
    alpha.succeed(f"blixard node cordon {server.name}")
for host in machines:
    runners = idle_runners(host, LOCAL_VMS * len(workers))
time_limit(600)
local = manifest(alpha)["vms"]["web"] | {"runners": runners, "memoryMiB": 16, "memoryOverheadMiB": 16}
measure("in a small cluster", {"local": local})
# These stay pending. A worker is told nothing about the VMs of other hosts either.
other = {"system": local["system"], "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 16, "requires": {"zone": "none"}}
others = {f"vm{n}": other | {"runners": [f"/nix/store/{n:032}-vm{n}"]} for n in range(ALL_VMS - len(runners))}
measure(f"among {ALL_VMS} VMs", {"local": local} | others)
