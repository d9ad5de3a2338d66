"""Slow disks and links. Each condition lasts for a `with` block. `Disk.frozen` in ../power.py is a disk that hangs."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from host import RUN
from machine import Machine
from network import PREFIX, run

LIBRARY = "/opt/slow_sync.so"
LINK_RATE = "50mbit"


def prepare_slow_syncs(hosts: Sequence[Machine]) -> None:
    """Makes `slow_syncs` work on these hosts. Call it before they boot."""
    library = RUN / "slow_sync.so"
    run("cc", "-shared", "-fPIC", "-o", str(library), str(Path(__file__).with_name("slow_sync.c")))
    for host in hosts:
        host.binds.append((library, LIBRARY))
        drop_in = host.root / "etc/systemd/system/blixard.service.d/slow-sync.conf"
        drop_in.write_text(f"[Service]\nEnvironment=LD_PRELOAD={LIBRARY}\n")


@contextmanager
def slow_syncs(hosts: Sequence[Machine], sync_ms: int) -> Iterator[None]:
    """Delays each sync that these hosts' agents begin."""
    for host in hosts:
        (host.root / "etc/sync-ms").write_text(str(sync_ms))
    yield
    for host in hosts:
        (host.root / "etc/sync-ms").unlink()


def use_cubic(host: Machine) -> None:
    """Gives a host NixOS's congestion control instead of this machine's. Call it right after the host's start."""
    run("ip", "-n", host.name, "route", "replace", f"{PREFIX}0/24", "dev", "br0", "congctl", "cubic")


@contextmanager
def long_round_trips(hosts: Sequence[Machine], round_trip_ms: int) -> Iterator[None]:
    """Sets the round trip between any two of these hosts, with up to 10% of jitter on top."""
    for host in hosts:
        # A round trip passes each of two hosts' cables twice.
        host.network.delay(host.name, round_trip_ms / 4, round_trip_ms / 40)
    yield
    for host in hosts:
        host.network.undelay(host.name)


@contextmanager
def packet_loss(percent: int) -> Iterator[None]:
    """Drops this share of the frames between all hosts, in each direction."""
    run("nft", "-f", "-", text=f"""
        table bridge loss {{
            chain forward {{ type filter hook forward priority 0; numgen random mod 100 < {percent} drop; }}
        }}
    """)
    yield
    run("nft", "delete table bridge loss")


@contextmanager
def narrow_link(host: Machine, queue_ms: int, rate: str = LINK_RATE) -> Iterator[None]:
    """Limits the rate towards a host. The queue is at the switch, where the senders' kernels cannot keep it short."""
    run("tc", "qdisc", "add", "dev", host.name, "root", "tbf", "rate", rate, "burst", "32k", "latency", f"{queue_ms}ms")
    yield
    (queue,) = json.loads(run("tc", "-json", "-statistics", "qdisc", "show", "dev", host.name))
    print(f"    the queue passed {queue['bytes'] >> 20} MiB, and dropped {queue['drops']} packets", flush=True)
    run("tc", "qdisc", "del", "dev", host.name, "root")


@contextmanager
def bulk_traffic(source: Machine, target: Machine) -> Iterator[None]:
    """Runs five TCP streams."""
    target.succeed("systemd-run --collect --unit=bulk iperf3 --server")
    target.wait_until_succeeds("ss --listening --tcp --numeric | grep :5201", timeout=30)
    source.succeed(f"systemd-run --collect --unit=bulk iperf3 --client {PREFIX}{target.number} -P 5 -t 0")
    yield
    source.succeed("systemctl is-active bulk", "systemctl stop bulk")
    target.succeed("systemctl stop bulk")
