"""Run by `nix run .#demo`: two replicas of a VM on three hosts, and the plug pulled on the host that leads."""

hosts = [alpha, beta, gamma]


def say(text):
    print(f"\n==> {text}", flush=True)


serial_stdout_off()
say("Booting three hosts and waiting for them to elect a leader")
start_all()
leader = named(hosts, wait_for_cluster(hosts)["leader"])

say("The VM web is declared with two replicas; waiting for both to respond to HTTP requests")
for instance in ["web-0", "web-1"]:
    wait_for_vm(hosts, instance)
    print(f"http://{address(instance)}/: {answer(alpha, instance)}", end="", flush=True)
print(alpha.execute("blixard status")[1])

say(f"Cutting the power to {leader.name}, the leader")
leader.crash()

others = [host for host in hosts if host is not leader]
say(f"Cluster status as reported by {others[0].name}")
wait_for(
    "another leader",
    lambda: cluster_of(others),
    lambda seen: all(view.get("quorum") and view["leader"] not in (None, leader.name) for view in seen.values()),
)
print(others[0].execute("blixard status")[1])

say(f"Waiting for the lease of {leader.name} to expire and its VMs to fail over")
for instance in ["web-0", "web-1"]:
    wait_for_vm(others, instance)
    print(f"http://{address(instance)}/: {answer(others[0], instance)}", end="", flush=True)
print(others[0].execute("blixard status")[1])
