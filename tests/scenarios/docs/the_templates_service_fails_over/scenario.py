"""The template's web server runs on a private network behind the hosts' firewalls, is published, and survives its host."""

hosts = [alpha, beta, gamma]
instances = ["web-0", "web-1"]


def wait_for_page(client, server, instance):
    fetch = f"curl --silent --show-error --max-time 2 http://{server}/ 2>&1"
    wait_for(f"{client.name} to reach {instance} at {server}", lambda: client.execute(fetch)[1],
             lambda page: instance in page.split())


def wait_for_service(running):
    """Waits until each host reaches each replica by its name, and passes another host's connections to it."""
    for instance in instances:
        for index, host in enumerate(running):
            wait_for_page(host, f"{instance}.backend.internal", instance)
            wait_for_page(running[index - 1], f"192.168.1.{hosts.index(host) + 1}", instance)


with subtest("every host publishes both replicas"):
    start_all()
    wait_for_cluster(hosts)
    wait_for_service(hosts)

with subtest("a guest reaches the other by its name"):
    # Only the rig's guests lack this file.
    resolver = "test -e /etc/resolv.conf || echo nameserver 10.80.0.1 > /etc/resolv.conf"
    alpha.wait_until_succeeds(f"blixard ssh web-0 '{resolver}; ping -4 -c 1 web-1.backend.internal'", timeout=MAX_WAIT)

with subtest("after the loss of a replica's host, the others publish both replicas"):
    wait_for_leases(alpha)
    lost = named(hosts, wait_for_state(alpha, "web-0", "running")["node"])
    others = [host for host in hosts if host is not lost]
    lead_from(others[0], hosts)
    lost.crash()
    wait_for_service(others)
