"""VMs whose guest is Debian's Caddy in a network namespace. It follows the VM's unit, and is killed when that stops."""

import shlex
from collections.abc import Sequence

from host import Host
from image import put

# It fails by that kill, so systemd keeps the stopped VM's unit loaded, as it does for a user's unit that refers to one.
UNIT = """[Unit]
BindsTo=blixard-vm@%i.service
After=blixard-vm@%i.service

[Service]
ExecStart=/opt/guest %i
ExecStopPost=/usr/sbin/ip netns delete %i
Environment=INSTANCE=%i HOME=/run/guest-%i PATH=/usr/bin:/usr/sbin:/opt/blixard/bin
RuntimeDirectory=guest-%i
KillSignal=SIGKILL
"""
GUEST = """#!/bin/sh -e
vm=${1%-*}
ip netns add $1
addresses=$(blixard status --json | jq -r --arg instance $1 --arg vm $vm \\
  '(.vms[] | select(.instance == $instance).addresses[0] + "/24"), (.services[] | select(.vm == $vm).address // empty)')
[ -n "$addresses" ]

socat -s TUN,tun-type=tap,iff-no-pi,tun-name=vm-$1 TUN,tun-type=tap,iff-no-pi,tun-name=in-$1 &
until ip link set in-$1 netns $1 name eth0; do kill -0 $!; done
ip -n $1 link set eth0 address $(cat /etc/guests/$1.mac) mtu $(cat /sys/class/net/vm-$1/mtu) up
for address in $addresses; do ip -n $1 address add $address dev eth0; done
ip -n $1 route add default via 10.80.0.1

touch $HOME/ready
exec ip netns exec $1 caddy run --adapter caddyfile --config /etc/guests/$vm
"""
CADDYFILE = """{{
  admin off
}}
:80 {{
  handle /ready {{
    root * {{$HOME}}
    file_server
  }}
  handle {{
    {site}
  }}
}}
"""


class CaddyVm:
    """A VM on the private network `backend`, 10.80.0.0/24. Create it before the hosts boot."""

    def __init__(self, hosts: Sequence[Host], name: str, replicas: int, site: str) -> None:
        self._hosts = hosts
        self._macs = {f"{name}-{replica}": f"02:00:00:03:{ord(name[0]):02x}:{replica:02x}" for replica in range(replicas)}
        self._version = 0
        for host in hosts:
            put(host.root / "opt/guest", GUEST, 0o555)
            put(host.root / "etc/systemd/system/guest@.service", UNIT)
            put(host.root / "etc/systemd/system/blixard-vm@.service.d/guest.conf", "[Unit]\nUpholds=guest@%i.service\n")
            put(host.root / "etc/guests" / name, CADDYFILE.format(site=site))
            for instance, mac in self._macs.items():
                put(host.root / f"etc/guests/{instance}.mac", mac)
                put(host.root / f"etc/netns/{instance}/resolv.conf", "nameserver 10.80.0.1\n")

    def new_version(self) -> dict[str, object]:
        """Adds new runners to the hosts' stores, and returns the VM's entry for the manifest."""
        self._version += 1
        return {"runners": [self._add_runner(instance, mac) for instance, mac in self._macs.items()],
                "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False,
                "failover": "manual", "minHealthySeconds": 0, "addresses": ["backend"], "needs": ["network:backend"],
                "ready": "http://:80/ready", "checks": {"ready": {"intervalSeconds": 1}}}

    def _add_runner(self, instance: str, mac: str) -> str:
        tap = f"vm-{instance}"
        files = {"bin/microvm-run": f"#!/bin/sh\nexec sleep infinity # mac={mac} version={self._version}",
                 "bin/blixard-addresses": f"#: {mac} {tap}", "bin/blixard-bridges": f"#: {tap} bx-backend",
                 "bin/microvm-shutdown": "#!/bin/sh\nkill $MAINPID", "share/microvm/tap-interfaces": tap}
        steps = [f"echo {shlex.quote(text)} | install -D /dev/stdin /run/{tap}/{path}" for path, text in files.items()]
        (runner,) = {host.succeed(" && ".join([*steps, f"nix-store --add /run/{tap}"])).strip() for host in self._hosts}
        return runner
