"""Whether three servers keep their leases when they are far apart, also while they elect a new leader."""

ROUND_TRIPS_MS = [int(ms) for ms in os.environ.get("BLIXARD_ROUND_TRIPS", "80 150 250").split()]
SUPPORTED_MS = 80
ELECTIONS = int(os.environ.get("BLIXARD_ROUNDS", "5"))
QUIET_SECONDS = 15

time_limit(1800)
for host in servers:
    host.start()
wait_for_cluster(servers)
wait_for("the leases", lambda: status(alpha)["nodes"], lambda nodes: all(one["lease"] == "armed" for one in nodes))
(runners,) = {tuple(idle_runners(host, 3)) for host in servers}
wanted = manifest(alpha)
apply(alpha, wanted | {"vms": {"idle": wanted["vms"]["web"] | {"runners": runners}}})
for replica in range(3):
    wait_for_state(alpha, f"idle-{replica}", "running")


def expired_leases():
    return sum(vm["suspensions"] + vm["fenceKills"] for vm in wait_for("a status", lambda: status(alpha)["vms"], bool))


def local_view(host):
    return json.loads(host.execute("blixard status --stale --json")[1])["cluster"]


def wait_for_leader(host, after_term=0):
    return wait_for("a leader", lambda: local_view(host), lambda seen: seen["leader"] and seen["term"] > after_term)


for round_trip_ms in ROUND_TRIPS_MS:
    expired_before = expired_leases()
    for host in servers:
        # A round trip passes each of two hosts' cables twice.
        network.delay(host.name, round_trip_ms / 4, round_trip_ms / 40)
    time.sleep(QUIET_SECONDS)
    unconfirmed = sum(not status(host)["cluster"]["confirmed"] for host in servers)
    pauses = []
    for _ in range(ELECTIONS):
        before = wait_for_leader(alpha)
        named(servers, before["leader"]).succeed("systemctl kill --signal=KILL blixard")
        began = time.monotonic()
        wait_for_leader(next(host for host in servers if host.name != before["leader"]), before["term"])
        pauses.append(time.monotonic() - began)
        # The restarted agent renews its lease before the next fault.
        time.sleep(3)
    for host in servers:
        network.undelay(host.name)
    wait_for_cluster(servers)
    # The hosts report their suspensions after the next renewal.
    time.sleep(3)
    expired = expired_leases() - expired_before
    print(f"  {round_trip_ms} ms: {unconfirmed} unconfirmed statuses, {max(pauses):.1f} s at most without a leader,"
          f" {expired} expired leases", flush=True)
    if round_trip_ms <= SUPPORTED_MS:
        report.at_most("expired leases and unconfirmed statuses", [expired + unconfirmed], gate=0, goal=0)
