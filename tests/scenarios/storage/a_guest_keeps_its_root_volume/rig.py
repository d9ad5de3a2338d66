"""Replaces the rig's small guest with a Debian that runs systemd, and has the root volume that the module renders."""

import manifests
from guests import root_volume
from guests.postgres import add_system

time_limit(900)

for host in machines:
    host.enlarge_disk(10 << 30)

with manifests.without_vms(machines):
    start_all()
    (system,) = {add_system(host) for host in machines}
    runner = root_volume.add_release(machines, system)

manifests.amend(machines, "db", runners=[runner])
wait_for_cluster(machines)
apply(alpha, manifest(alpha))
