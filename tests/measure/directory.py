"""How long a change of a private network with 1,000 running instances takes to reach all hosts."""

from concurrent.futures import ThreadPoolExecutor

import manifests
import tunnels
from stand_ins import StandIn, make_room

INSTANCES = int(os.environ.get("BLIXARD_INSTANCES", "1000"))
ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "9"))


def wait_for_name(host, name):
    """Returns when the host's DNS server first knows the name, in Unix milliseconds."""
    query = f"busybox nslookup -type=a {name}.back.internal 10.80.0.1"
    return int(host.succeed(f"until {query} > /dev/null; do sleep 0.03; done; date +%s%3N", timeout=MAX_WAIT))


time_limit(1800)
tunnels.prepare(machines)
manifests.remove(machines)
make_room(machines)
start_all()
wait_for_cluster(machines)
idle = StandIn(machines, "idle", "back")
copies = f"""mkdir /run/copies; cd /run/copies
    for k in $(seq {INSTANCES}); do
      cp -r /run/vm-idle idle-$k
      echo vm-$k > idle-$k/share/microvm/tap-interfaces
      echo "#: vm-$k bx-back" > idle-$k/bin/blixard-bridges
      printf '#: 02:00:00:01:%02x:%02x vm-%d\\n' $((k / 256)) $((k % 256)) $k > idle-$k/bin/blixard-addresses
    done
    nix-store --add *"""
(runners,) = {host.succeed(copies) for host in machines}
wanted = {"version": 1, "vms": {"idle": idle.spec | {"runners": runners.split()}},
          "privateNetworks": {"back": {"subnet": "10.80.0.0/20"}}}
with subtest(f"{INSTANCES} instances start"):
    apply(alpha, wanted)
    for host in machines:
        host.wait_until_succeeds(f"test $(pgrep --count --exact sleep) -ge {INSTANCES // 4}")
    assert sum(vm["restarts"] for vm in wait_for_health(alpha)["vms"]) == 0

delays = []
for number in range(ROUNDS):
    name = f"new{number}"
    wanted["vms"][name] = StandIn(machines, name, "back").spec
    with ThreadPoolExecutor() as pool:
        known_at = pool.map(wait_for_name, machines, [f"{name}-0"] * len(machines))
        apply(alpha, wanted)
    wait_for_state(alpha, f"{name}-0", "running")
    events = map(json.loads, alpha.succeed(f"blixard events --vm {name} --json").splitlines())
    delays.append(max(known_at) - next(event["at"] for event in events if event["kind"] == "placed"))
report.at_most("from a placement until all hosts resolve its name, ms", delays, gate=1000, goal=250, part=1)
