"""How long clients of a floating address reach a replica that has failed its check, and none after a power cut."""

import manifests
import services
import tunnels
from services import FLOATING, Holders, request
from stand_ins import StandIn

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "4"))
LEASE_WAIT = 10.2  # seconds, of the profile "fast"
CHECK = """#!/bin/sh
sed -n '/^.$/q'
if test -e /run/failures; then date +%s.%N >> /run/failures; code=500; else code=200; fi
printf "HTTP/1.0 $code Checked\\r\\n\\r\\n"
"""


def time_of(expected):
    """Returns when a request first ends with this response or type of error, in Unix seconds."""
    while True:
        try:
            result = request(FLOATING, 80, timeout=0.1).strip()
        except OSError as error:
            result = type(error)
        if result == expected:
            return time.time()
        time.sleep(0.01)


time_limit(60 + 40 * ROUNDS)
tunnels.prepare(machines)
services.prepare(machines)
network.attach_rig()
holders = Holders(machines, FLOATING)
start_all()
wait_for_cluster(machines)
web = StandIn(machines, "web", "default", host="alpha", ready="http://:81/",
              checks={"ready": {"failureThreshold": 1, "intervalSeconds": 1}})
# The replica's host must outlive the holders.
alpha.succeed("blixard node drain alpha")
apply(alpha, manifest(alpha) | {
    "vms": {"web": web.spec}, "networks": {"default": ["192.168.1.150-192.168.1.160/24"]},
    "services": {"web": {"network": "default", "publish": [{"address": FLOATING, "port": 80, "guestPort": 80}]}}})
manifests.remove(machines)
wait_for("a holder", holders.now, bool)
alpha.succeed("blixard node uncordon alpha", f"echo {shlex.quote(CHECK)} | install /dev/stdin /usr/local/bin/check")
alpha.wait_until_succeeds("ip link show vm-web")
web.boot(alpha, wait_for_state(alpha, "web-0", "starting")["addresses"][0])
for server in ("80,fork 'SYSTEM:read _; echo ok'", "81,fork EXEC:/usr/local/bin/check"):
    alpha.succeed(f"systemd-run {web.inside(f'socat TCP4-LISTEN:{server}')}")
alpha.succeed("blixard node cordon alpha")

departures, outages = [], []
for number in range(ROUNDS):
    wait_for_leases(alpha)
    time_of("ok")
    alpha.succeed("touch /run/failures")
    left = time_of(ConnectionRefusedError)
    departures.append((left - float(alpha.succeed("head -1 /run/failures; rm /run/failures"))) * 1e3)
    time_of("ok")
    lost = named(machines, holders.now()[0])
    lead_from(lost if number % 2 else alpha, machines)
    began = time.time()
    lost.crash()
    outages.append(time_of("ok") - began)
    print(f"  {lost.name}{', the leader' * (number % 2)}: {outages[-1]:.1f} s", flush=True)
    lost.start()
    wait_for_cluster(machines)
holders.check()
report.at_most("from a failed check until the replica has left, ms", departures, gate=1000, goal=250, part=1)
report.at_most("from a power cut until a request succeeds, s", outages, gate=LEASE_WAIT + 2, goal=LEASE_WAIT + 1, part=1)
