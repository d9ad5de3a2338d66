"""A cluster of hundreds of hosts on the rig's loopback.

Its hosts are full agents with fake units (crowd.rs), or simulated (simulated_hosts.rs); both are in agent/testkit/examples.
Hundreds of full agents saturate a slow machine and then miss their heartbeats, so only measurements use that many.
"""

import json
import os
import resource
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from driver import retry
from host import RUN
from install import SECRET, agent_binary, example

SERVERS = 3
# All hosts connect from one address, and a server limits the unauthenticated connections per address.
JOIN_AT_ONCE = 10
STALL_TIMEOUT = 60  # seconds
KINDS = ["api", "build", "cache", "git", "mail", "proxy", "queue", "search", "shop", "web"]


def name(number: int) -> str:
    return f"host-{number + 1:03}"


def cpus(number: int) -> int:
    return [8, 12, 16][number % 3]


def rack(number: int) -> str:
    return f"r{number // 20}"


class Crowd:
    """Each server is a process, as is the last host, so that it can be killed. One more process runs all other hosts."""

    def __init__(self, hosts: int) -> None:
        _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
        self.folder = RUN / "crowd"
        self.folder.mkdir()
        (self.folder / "secret").write_text(SECRET)
        self.processes = [
            subprocess.Popen([example("crowd")], stdin=subprocess.PIPE, bufsize=0, env={"BLIXARD_LOG": "error"})
            for _ in range(SERVERS + 2)
        ]
        for number in range(hosts):
            configurations = self.processes[-1 if number == hosts - 1 else min(number, SERVERS)].stdin
            assert configurations
            configurations.write(f"{self._configure(number)}\n".encode())
            if number % JOIN_AT_ONCE == SERVERS - 1 or number == hosts - 1:
                self._await_hosts(number + 1)

    def simulate(self, total: int) -> None:
        """Adds simulated hosts until the cluster has `total` hosts."""
        store = self.folder / "state.redb"
        self.processes[0].send_signal(signal.SIGSTOP)  # for a consistent copy
        os.waitid(os.P_PID, self.processes[0].pid, os.WSTOPPED)
        shutil.copy(self.folder / name(0) / "data/raft/state.redb", store)
        self.processes[0].send_signal(signal.SIGCONT)
        hosts = [{"name": name(number), "cpus": cpus(number), "memory_mib": 4096 * cpus(number), "disk_mib": 512000,
                  "labels": {"rack": rack(number)}} for number in range(len(self.status()["nodes"]), total)]
        servers = [f"127.0.0.1:{20000 + server}" for server in range(SERVERS)]
        setup = self.folder / "simulated.json"
        setup.write_text(json.dumps(
            {"store": str(store), "socket": str(self.folder / name(0) / "api.sock"), "servers": servers, "hosts": hosts}))
        with setup.open() as stdin:
            subprocess.Popen([example("simulated_hosts")], stdin=stdin)
        self._await_hosts(total)

    def _await_hosts(self, count: int) -> None:
        self._await_count("registered hosts", count, lambda status: sum(bool(node["system"]) for node in status["nodes"]))

    def _await_count(self, what: str, wanted: int, count: Callable[[dict[str, Any]], int]) -> None:
        """Waits until the status has `wanted` of something. Fails only when the number has stopped growing."""
        most, grown_at = -1, time.monotonic()

        def is_reached(_: bool) -> bool:
            nonlocal most, grown_at
            status = self.status()
            if (seen := count(status) if status else 0) > most:
                most, grown_at = seen, time.monotonic()
            problems = status.get("problems", ["no agent responds"])[:5]
            assert time.monotonic() - grown_at < STALL_TIMEOUT, f"stalled at {seen} of {wanted} {what}: {problems}"
            return seen == wanted

        retry(is_reached)

    def _configure(self, number: int) -> Path:
        home = self.folder / name(number)
        home.mkdir()
        (home / "config.toml").write_text(f"""
            node.name = "{name(number)}"
            node.data_dir = "{home}/data"
            node.run_dir = "{home}"
            node.listen = "127.0.0.1:{20000 + number}"
            node.address = "127.0.0.1:{20000 + number}"
            node.role = "{"server" if number < SERVERS else "worker"}"
            node.labels.rack = "{rack(number)}"
            cluster.servers = {[f"{name(server)}@127.0.0.1:{20000 + server}" for server in range(SERVERS)]}
            cluster.secret_file = "{self.folder}/secret"
            resources = {{ cpus = {cpus(number)}, memory_mib = {4096 * cpus(number) + 512}, disk_mib = 513024 }}
            metrics.listen = "127.0.0.1:{25000 + number}"
        """)
        return home / "config.toml"

    def command(self, *arguments: str, host: int = 0) -> list[str]:
        socket = self.folder / name(host) / "api.sock"
        return [str(agent_binary(os.environ.get("BLIXARD_BIN"))), *arguments, "--socket", str(socket)]

    def run(self, *arguments: str) -> str:
        return subprocess.run(self.command(*arguments), stdout=subprocess.PIPE, text=True, check=True).stdout

    def status(self) -> dict[str, Any]:
        said = subprocess.run(self.command("status", "--json"), capture_output=True, check=False).stdout
        return dict(json.loads(said or "{}"))

    def declare(self, instances: int) -> None:
        """Starts this many instances: five replicas of each VM, in several sizes."""
        vms = {}
        for number in range(instances // 5):
            vm, vcpus = f"{KINDS[number % len(KINDS)]}{number // len(KINDS)}", [1, 1, 2, 1, 2, 6, 1][number % 7]
            hashes = [os.urandom(16).hex().replace("e", "z") for _ in range(5)]
            vms[vm] = {"runners": [f"/nix/store/{of}-microvm-qemu-{vm}" for of in hashes], "system": "x86_64-linux",
                       "hypervisor": "qemu", "vcpus": vcpus, "memoryMiB": 2048 * vcpus, "kvm": False}
        (self.folder / "manifest.json").write_text(json.dumps({"version": 1, "vms": vms}))
        self.run("apply", str(self.folder / "manifest.json"))
        self._await_count("running VMs", instances, lambda status: sum(vm["state"] == "running" for vm in status["vms"]))

    def link(self, host: int = 0) -> str:
        """Starts `blixard web` on this host, leaves it running and returns its link."""
        serving = subprocess.Popen(self.command("web", host=host), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        assert serving.stdout
        return str(serving.stdout.readline().decode().strip())
