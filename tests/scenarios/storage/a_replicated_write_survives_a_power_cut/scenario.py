"""Every write that a guest was told is on disk survives a power failure of its host."""

import threading

from ledger import Ledger
from power import Power

INSTANCE = "ledger-0"
# Long enough for many writes, and far below the 5 s after which a primary continues without its standby.
SILENCE_SECONDS = 0.5

hosts = [gamma, alpha, beta]  # the first one never fails, so it answers for the cluster
power = Power([alpha, beta])
ledger = Ledger(hosts, INSTANCE, is_always_busy=True)

with subtest("a guest writes records, with a copy in sync"):
    start_all()
    lead_from(gamma, hosts)
    primary, standby = wait_until_in_sync(hosts, INSTANCE)
    ledger.wait_for_writes(on=primary)

with subtest("the primary loses power, and the VM runs on the standby with every acknowledged record"):
    # A healthy link delivers each write at once, which would hide a write that was acknowledged too early.
    network.cut([primary.name], [standby.name])
    threading.Event().wait(SILENCE_SECONDS)
    power.cut(primary)
    ledger.wait_for_writes(on=standby)

with subtest("the host returns, and becomes the standby"):
    network.heal()
    primary.start()
    assert wait_until_in_sync(hosts, INSTANCE) == (standby, primary)
    gamma.succeed("blixard volume verify ledger --standby", timeout=MAX_WAIT)
    wait_for_health(gamma)
    ledger.check()
