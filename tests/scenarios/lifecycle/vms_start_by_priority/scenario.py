"""After a power cut, a host launches its VMs in the order of their priorities. That includes a worker."""

hosts = [alpha, beta]
# Neither alphabetical order gives this one.
PRIORITIES = {"router": 1000, "dns": 900, "web": 500, "app": 0}


def add_runner(host, name):
    return host.succeed(
        f"mkdir -p /tmp/{name}/bin && printf '#!/bin/sh\\nexec sleep infinity\\n' > /tmp/{name}/bin/microvm-run",
        f"chmod +x /tmp/{name}/bin/microvm-run && nix-store --add /tmp/{name}",
    ).strip()


def wait_until_active():
    wait_for("all VMs", lambda: [is_active(beta, f"{name}-0") for name in PRIORITIES], all)


def launched_at(name):
    return int(beta.get_unit_property(unit(beta, f"{name}-0"), "InactiveExitTimestampMonotonic"))


start_all()
wait_for_cluster(hosts, servers=1)
alpha.wait_until_succeeds("blixard node cordon alpha")
base = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False, "failover": "manual"}
vms = {name: base | {"runners": [add_runner(beta, name)], "priority": priority} for name, priority in PRIORITIES.items()}
apply(alpha, {"version": 1, "vms": vms})
wait_until_active()
beta.crash()
beta.start()
wait_until_active()
order = sorted(PRIORITIES, key=launched_at)
assert order == list(PRIORITIES), order
