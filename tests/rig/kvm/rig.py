"""The hosts of a scenario in tests/scenarios/kvm, and the network between them."""

import os
from pathlib import Path
from typing import Any

from host import RUN
from image import put
from install import RENDERED, hosts, install
from network import Network, run

from kvm.disk import boot_files
from kvm.emulator import SLOWDOWN
from kvm.heartbeats import Heartbeats
from kvm.machine import KvmMachine

# The units that differ with the default watchdog, which containers do not have.
WATCHDOG_UNITS = ["blixard-fence.service", "blixard-softdog.service"]


class KvmRig:
    """Hosts with Blixard installed, all off. Create it only after `isolate`."""

    timeout = 300 * SLOWDOWN

    def __init__(self, scenario: str, agent: Path) -> None:
        boot = boot_files()
        os.environ["BLIXARD_TEST_MAX_WAIT"] = str(60 * SLOWDOWN)
        run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", str(RUN.parent))
        self.network = Network()
        self.network.attach_rig()
        self.heartbeats = Heartbeats()
        self.heartbeats.listen()
        self.machines = [KvmMachine(name, number, self.network, boot) for number, name in enumerate(hosts(scenario), 1)]
        for machine in self.machines:
            install(machine, scenario, agent, boot.runners)
            for unit in WATCHDOG_UNITS:
                put(machine.root / "etc/systemd/system" / unit, (RENDERED / "defaults" / unit).read_text())

    def start_all(self) -> None:
        for machine in self.machines:
            machine.start()

    def names(self) -> dict[str, Any]:
        """Returns the names that only scripts on these hosts have."""
        return {"heartbeats": self.heartbeats, "SLOWDOWN": SLOWDOWN}

    def check(self) -> None:
        self.heartbeats.check()
