"""Compares the pause of an idle guest's migration, beyond QEMU by hand, with that of the agent in BLIXARD_BASELINE_BIN.

All hosts change between the two agents in each round, which has the median of three migrations. Without a baseline, the
agent is compared with itself, which shows the noise.
"""

from statistics import median

import manifests
from install import AGENT, NEXT_AGENT, agent_binary, downgrade, upgrade

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "9"))

for host in machines:
    host.binds = [(source, NEXT_AGENT if target == AGENT else target) for source, target in host.binds]
    host.binds.append((agent_binary(os.environ.get("BLIXARD_BASELINE_BIN")), AGENT))
manifests.remove(machines)
workers, unmanaged = start_twin_guests(memory_mib=160, data_mib=16)
places = list(workers)
# A target that is slow to allocate memory has yet to read the socket buffers when the guest is paused. That happens by hand
# too, at random, and can take ten times as long as the handover.
for host in workers:
    host.succeed("echo 4096 65536 262144 | tee /proc/sys/net/ipv4/tcp_[rw]mem")


def pauses_ms(move, guest, hosts):
    for _ in range(3):
        yield 1000 * move(guest, *hosts)[0]
        hosts.reverse()


by_hand, pauses = [], {"blixard": [], "baseline": []}
for _ in range(ROUNDS):
    time_limit(ROUND_TIMEOUT)
    by_hand += pauses_ms(migrate_by_hand, unmanaged, places)
    for side, switch in (("blixard", upgrade), ("baseline", downgrade)):
        for host in machines:
            switch(host)
            host.succeed("systemctl stop blixard-relay.service", "systemctl try-restart blixard-taps.service")
        wait_for_health(alpha)
        pauses[side].append(median(pauses_ms(migrate_by_cluster, "cache-0", workers)))
print(f"the pause by hand: {median(by_hand):.1f} ms [{min(by_hand):.1f} to {max(by_hand):.1f}]")
excess = {side: [[pause - median(by_hand)] for pause in own] for side, own in pauses.items()}
gate = 0.6 if "BLIXARD_BASELINE_BIN" in os.environ else None
report.ratio("the pause beyond that of the migration by hand", excess, gate=gate, goal=0.6)
