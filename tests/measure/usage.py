"""The CPU time of a worker's agent that records the usage of 100 idle VMs, and the size of their history."""

VMS, SECONDS, ROUNDS = 100, 60, 5
STEP_SECONDS, WEEK_SECONDS = 300, 7 * 24 * 3600
time_limit(1200)


def cpu_seconds():
    """Returns the agent's CPU time, including that of threads that have exited."""
    fields = delta.succeed(f"cat /proc/{delta.get_unit_property('blixard.service', 'MainPID')}/stat").split()
    return (int(fields[13]) + int(fields[14])) / 100


def running_vms():
    return delta.succeed("systemctl list-units --state=running --no-legend 'blixard-auto@*'").count("\n")


start_cluster()
for host in [*servers, epsilon]:
    alpha.succeed(f"blixard node cordon {host.name}")
for host in machines:
    runners = idle_runners(host, VMS)
idle = manifest(alpha)["vms"]["web"] | {"runners": runners, "memoryMiB": 16, "memoryOverheadMiB": 16}
apply(alpha, manifest(alpha) | {"vms": {"idle": idle}})
wait_for("all VMs", running_vms, lambda seen: seen == VMS, timeout=ROUND_TIMEOUT)
delta.wait_until_succeeds(f"test -e /run/blixard/usage/idle-{VMS - 1}")

# Five rounds include one summary. The agent looks at new VMs more often for a while.
time.sleep(SECONDS)
shares = []
for _ in range(ROUNDS):
    before = cpu_seconds()
    time.sleep(SECONDS)
    shares.append(1000 * (cpu_seconds() - before) / SECONDS)
report.at_most(f"all CPU time of the agent with {VMS} VMs, millicores", shares, 10, 10, part=1)

# A file ends with the slot of its latest sample, which gives the size of a slot, and so that of a full week.
sizes = delta.succeed("stat --format='%s %Y' /var/lib/blixard/usage/*").splitlines()
assert len(sizes) == VMS + 1, sizes
slots = WEEK_SECONDS // STEP_SECONDS
full_bytes = sum(int(size) / ((int(at) // STEP_SECONDS - 1) % slots + 1) * slots for size, at in map(str.split, sizes))
report.at_most(f"disk space of a week with {VMS} VMs, MB", [full_bytes / 1e6], 30, 30)
