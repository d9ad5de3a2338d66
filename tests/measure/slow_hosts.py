"""Whether three servers and a worker keep the default lease on slow disks and links, while the log is being written.

Each condition must hold for two minutes at its supported value. It is then worsened step by step until a lease expires.
"""

import re
from contextlib import contextmanager

from machines.slowness import (
    bulk_traffic,
    long_round_trips,
    narrow_link,
    packet_loss,
    prepare_slow_syncs,
    slow_syncs,
    use_cubic,
)
from manifests import MANIFEST
from power import DATA_DIR, Disk

SUPPORTED_SECONDS = 120
STEP_SECONDS = 40
# An action is repeated this long after it has returned.
ACTION_INTERVAL_SECONDS = 30
hosts = [*servers, delta]


def leader():
    def local_view():
        return json.loads(delta.execute("blixard status --stale --json")[1] or "{}").get("cluster", {})

    return named(servers, wait_for("a leader", local_view, lambda seen: seen.get("leader"))["leader"])


def lease_left(host):
    """Returns the seconds until the host's fence suspends its VMs."""
    reply, now = host.succeed("ask-fence /run/blixard/fence.sock '\"Status\"'; cut -d' ' -f1 /proc/uptime").rsplit("}", 1)
    deadline = re.search(r'"Armed":.*"deadline":(\d+)', reply)
    return max(int(deadline[1]) / 1e9 - float(now), 0) if deadline else 0


# Each condition yields the action to repeat during it, if any.
@contextmanager
def slow_leader(sync_ms):
    with slow_syncs([leader()], sync_ms):
        yield None


@contextmanager
def hung_leader(_):
    with disks[leader()].frozen():
        yield None


@contextmanager
def restarts(sync_ms, restarted=None):
    def restart():
        for host in restarted or (leader(), delta):
            host.succeed("systemctl restart --no-block blixard")

    with slow_syncs(hosts, sync_ms):
        yield restart


def kill_leader():
    leader().succeed("systemctl kill --signal=KILL blixard")


@contextmanager
def kills(sync_ms):
    with slow_syncs(servers, sync_ms):
        yield kill_leader


@contextmanager
def distant_kills(round_trip_ms):
    with long_round_trips(hosts, round_trip_ms):
        yield kill_leader


@contextmanager
def full_link(queue_ms):
    with narrow_link(leader(), queue_ms), bulk_traffic(delta, leader()):
        yield None


@contextmanager
def moves_to_leader(queue_ms, runner, options, flags):
    """Moves a VM from the worker to the leader, which fills the leader's link for about a minute."""
    target = leader()
    alpha.succeed(*(f"blixard node cordon {host.name}" for host in servers))
    apply(alpha, declared | {"vms": declared["vms"] | {"cache": template | {"runners": [runner]} | options}})
    wait_for_state(alpha, "cache-0", "running")
    alpha.succeed(*(f"blixard node uncordon {host.name}" for host in servers))
    with narrow_link(target, queue_ms), ThreadPoolExecutor() as pool:
        move = pool.submit(delta.succeed, f"blixard vm move cache-0 --to {target.name} --yes {flags}")
        yield None
        move.result()
    assert wait_for_state(alpha, "cache-0", "running")["node"] == target.name
    apply(alpha, declared)
    target.wait_until_fails("systemctl is-active blixard-auto@cache-0", timeout=MAX_WAIT)


def migration(queue_ms):
    (runner,) = {add_twin_runners(host, memory_mib=512, data_mib=300)[0] for host in (delta, leader())}
    return moves_to_leader(queue_ms, runner, {"memoryMiB": 512, "memoryOverheadMiB": 640}, "--live")


def runner_copy(queue_ms):
    runner = add_changed_runner(delta, runners[0], "head -c 300M /dev/urandom > data")
    leader().succeed(f"echo {shlex.quote(delta.succeed(f'nix-store --dump-db {runner}'))} > /etc/blixard/store-paths")
    return moves_to_leader(queue_ms, runner, {}, "")


# Name → the description of a value, the condition, and its values. The first is the supported one.
CONDITIONS = {
    "slow_leader": ("the leader's syncs take {} ms", slow_leader, [5000, 12_000]),
    "hung_leader": ("the leader's writes never return", hung_leader, [None]),
    "restarts": ("all syncs take {} ms, and the leader and the worker restart", restarts, [1000, 1250, 1500, 2000]),
    "full_restarts": ("all syncs take {} ms, and all agents restart", lambda ms: restarts(ms, hosts), [500, 750, 1000]),
    "kills": ("all syncs take {} ms, and the leader's agent is killed", kills, [500, 750, 1000, 1500]),
    "distance": ("round trips take {} ms", lambda ms: long_round_trips(hosts, ms), [500, 1000, 2000, 3000]),
    "distant_kills": ("round trips take {} ms, and the leader's agent is killed", distant_kills, [250, 500, 750, 1000]),
    "loss": ("{}% of the packets are lost", packet_loss, [10, 20, 30, 40]),
    "full_link": ("TCP streams fill a queue of {} ms towards the leader", full_link, [400, 1000, 2000, 3000]),
    "migration": ("a live migration fills a queue of {} ms towards the leader", migration, [400]),
    "runner_copy": ("the copy of a runner fills a queue of {} ms towards the leader", runner_copy, [400]),
}


def least_lease_left(action, seconds):
    """Returns the shortest remaining lease in this time, and its host. Returns early if a lease expires."""
    began = time.monotonic()
    next_action = began + 5
    least = (float("inf"), "")
    while time.monotonic() < began + seconds and least[0] > 0:
        if action and next_action <= time.monotonic() < began + seconds - 20:
            action()
            next_action = time.monotonic() + ACTION_INTERVAL_SECONDS
        least = min(least, *((lease_left(host), host.name) for host in hosts))
        time.sleep(0.5)
    return least


def settled_status():
    wait_for_cluster(hosts, servers=3)
    wait_for("fresh leases", lambda: [lease_left(host) for host in hosts], lambda left: min(left) > 7)
    wait_for_recovery(alpha)
    return status(alpha)


def stopped_vms(seen):
    return sum(vm["suspensions"] + vm["fenceKills"] for vm in seen["vms"])


def holds(title, condition, seconds):
    before = settled_status()
    with condition as action:
        left, host = least_lease_left(action, seconds)
    after = settled_status()
    terms, entries = (after["cluster"][key] - before["cluster"][key] for key in ("term", "applied"))
    assert entries > 0, "the log was not written"
    # The cluster also counts a suspension between two samples.
    has_held = left > 0 and stopped_vms(after) == stopped_vms(before)
    result = f"at least {left:.1f} s of each lease remained" if has_held else f"the lease of {host} expired"
    print(f"  {title}: {result}; {terms} new terms, {entries} entries", flush=True)
    return has_held


selected = {name: CONDITIONS[name] for name in os.environ.get("BLIXARD_CONDITIONS", " ".join(CONDITIONS)).split()}
disks = {host: Disk(host, DATA_DIR) for host in servers}
prepare_slow_syncs(hosts)
template = json.loads((alpha.root / MANIFEST).read_text())["vms"]["web"]
for host in hosts:
    (host.root / MANIFEST).write_text('{"version": 1, "vms": {}}')
    config = host.root / "etc/blixard/config.toml"
    config.write_text(config.read_text().replace("[manifest]", '[manifest]\nstore_paths = "/etc/blixard/store-paths"'))
    (host.root / "etc/blixard/store-paths").touch()
    host.binds.append((example("ask_fence"), "/usr/local/bin/ask-fence"))
    host.start()
    use_cubic(host)
wait_for_cluster(hosts, servers=3)
wait_for_leases(alpha)
(runners,) = {tuple(idle_runners(host, len(hosts))) for host in hosts}
declared = {"version": 1, "vms": {"idle": template | {"runners": runners}}}
# A restarted agent offers its host's manifest again.
for host in hosts:
    (host.root / MANIFEST).write_text(json.dumps(declared))
    host.succeed("systemctl reload blixard")
assert len({wait_for_state(alpha, f"idle-{k}", "running")["node"] for k in range(len(hosts))}) == len(hosts)
delta.succeed("systemd-run --unit=writer sh -c 'while sleep 0.5; do blixard node uncordon delta; done'")

failed = 0
for description, condition, (supported, *worse) in selected.values():
    time_limit(900)
    failed += not holds(description.format(supported), condition(supported), SUPPORTED_SECONDS)
    for value in worse:
        if not holds(description.format(value), condition(value), STEP_SECONDS):
            break
report.at_most("supported conditions in which a lease expired", [failed], gate=0, goal=0)
