"""Stand-ins for the declared guests of a scenario that is not about them. Each start of QEMU takes a second of CPU time.

A responder is a small process in the VM's unit. It serves the guest's page through the VM's tap, shuts down on request, and
is seen by the observer. It has no SSH, console, disks or QMP, and only the address in `ADDRESSES`.
"""

import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from cache import digest, obtain
from host import Host
from image import put
from install import STAND_IN_RUNNER
from manifests import MANIFEST
from observer import LIVES
from store import address, mac

SOURCE = Path(__file__).resolve().parent / "responder.c"
PROGRAM = "opt/responder"
SHUTDOWN = '#!/bin/sh\nkill "$MAINPID"\n'


def replace_guests(hosts: Sequence[Host]) -> None:
    """Makes each runner in the hosts' manifests start a responder. Call it before they boot.

    The runners keep their store paths, so Nix can no longer copy them to another host.
    """
    program = obtain("responder", digest(SOURCE.read_text()), _compile) / "responder"
    for host in hosts:
        shutil.copy(program, host.root / PROGRAM)
        for runner in STAND_IN_RUNNER.finditer((host.root / MANIFEST).read_text()):
            scripts = host.directory / runner[0].lstrip("/") / "bin"
            put(scripts / "microvm-run", _run_script(runner[1]), 0o555)
            put(scripts / "microvm-shutdown", SHUTDOWN, 0o555)


def _compile(into: Path) -> None:
    subprocess.run(["cc", "-O2", "-static", "-o", into / "responder", SOURCE], check=True)


def _run_script(instance: str) -> str:
    # The agent reads the MAC address from this script.
    return f"""#!/bin/sh
read -r boot < /proc/sys/kernel/random/uuid
mac={mac(instance)}
exec /{PROGRAM} vm-{instance} $mac {address(instance)} {LIVES}/{instance} "{instance} answers, boot $boot"
"""
