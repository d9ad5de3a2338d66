"""How long a VM is down after its host's power fails, with the default lease."""

from manifests import MANIFEST

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "5"))

for host in machines:
    declared = json.loads((host.root / MANIFEST).read_text())
    declared["cluster"]["lease"] = "default"
    (host.root / MANIFEST).write_text(json.dumps(declared))
workers = [delta, epsilon]
start_cluster()
network.attach_rig()
for server in servers:
    alpha.succeed(f"blixard node cordon {server.name}")
declare_anew([alpha, *workers])
downtimes = []
for _ in range(ROUNDS):
    time_limit(ROUND_TIMEOUT)
    wait_for_health(alpha)
    wait_for_leases(alpha)
    lost = wait_for_vm(workers, "web-0")
    takeover = Takeover("web-0")
    takeover.start()
    lost.crash()
    takeover.join(MAX_WAIT)
    downtimes.append(takeover.seconds)
    lost.start()
report.at_most("from the power failure until the VM responds, s", downtimes, gate=22, goal=20)
