"""The rig's client counts a request as lost when both replicas are down, and not when they are only slow."""

from external.load_balancer import Load

instances = ["web-0", "web-1"]
STALL_SECONDS = 2.5  # longer than TCP waits before it retransmits a SYN


def wait_for_more(client):
    """Waits until each replica has been tried first for another request."""
    wanted = client.answered + len(instances) + 1
    wait_for("more answers", lambda: client.answered, lambda seen: seen >= wanted)


def signal_guests(name):
    for instance in instances:
        alpha.succeed(f"systemctl kill --kill-whom=main --signal={name} {unit(alpha, instance)}")


def drop_traffic_to(*targets):
    """Drops new connections to these guests without a refusal, as happens while a VM is stopped."""
    rule = f"ip daddr {{ {', '.join(map(address, targets))} }} tcp flags == syn counter drop;" if targets else ""
    chain = f"chain forward {{ type filter hook forward priority 0; {rule} }}"
    alpha.succeed(f"nft 'add table bridge outage; delete table bridge outage; table bridge outage {{ {chain}; }}'")


with subtest("two replicas answer"):
    network.attach_rig()
    start_all()
    wait_for_cluster([alpha])
    for instance in instances:
        wait_for_vm([alpha], instance)

with subtest("no request is lost while both replicas stall"):
    client = Load(instances)
    client.start()
    wait_for_more(client)
    signal_guests("STOP")
    stalled = time.monotonic()
    wait_for("the end of the stall", time.monotonic, lambda now: now > stalled + STALL_SECONDS)
    signal_guests("CONT")
    wait_for_more(client)

with subtest("no request is lost while one replica after the other is down"):
    for instance in instances:
        before = client.failed_over[instance]
        drop_traffic_to(instance)
        wait_for("a failover", lambda: client.failed_over[instance], lambda seen: seen > before + 1)
        drop_traffic_to()
        wait_for_more(client)
    client.end()
    assert client.lost == [], client.lost

with subtest("a request is lost in a short outage of both, although they return before its timeout"):
    drop_traffic_to(*instances)
    client = Load(instances, timeout=4)
    client.start()
    dropped = r"nft list table bridge outage | grep -oP 'packets \K\d+'"
    wait_for("the three attempts of one request", lambda: int(alpha.succeed(dropped)), lambda seen: seen >= 3)
    drop_traffic_to()
    wait_for("the loss to be counted", lambda: client.lost, bool)
    wait_for_more(client)
    client.end()
