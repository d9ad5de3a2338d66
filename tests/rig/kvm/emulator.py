"""Chooses how QEMU runs a host: with nested virtualisation if this machine has it, or else on an emulated AMD CPU.

QEMU emulates AMD's virtualisation extensions, so the host has /dev/kvm either way. An emulated host is too slow for the
timeouts of systemd and of the fence, so its clocks are slowed down too.
"""

import os
import time
from datetime import UTC, datetime
from pathlib import Path

from clock import library


def _has_nested_kvm() -> bool:
    switches = Path("/sys/module").glob("kvm_*/parameters/nested")
    return os.access("/dev/kvm", os.R_OK | os.W_OK) and any(switch.read_text().strip() in ("1", "Y") for switch in switches)


IS_EMULATED = "BLIXARD_SLOWDOWN" in os.environ or not _has_nested_kvm()
# The real seconds per second on a host.
SLOWDOWN = int(os.environ.get("BLIXARD_SLOWDOWN", "4")) if IS_EMULATED else 1
_STARTED_AT = time.time()


def program(system: Path, name: str, *loader_options: str) -> list[str]:
    """Returns the command that runs a program of the Debian system on this machine."""
    libraries = system / "usr/lib/x86_64-linux-gnu"
    loader = [f"{libraries}/ld-linux-x86-64.so.2", "--library-path", str(libraries), *loader_options]
    return [*loader, f"{system}/usr/bin/{name}"]


def qemu(system: Path) -> list[str]:
    """Returns QEMU with the arguments for a host's firmware, CPU and clock."""
    firmware = ["-L", f"{system}/usr/share/qemu", "-L", f"{system}/usr/share/seabios"]
    if not IS_EMULATED:
        return [*program(system, "qemu-system-x86_64"), *firmware, "-accel", "kvm", "-cpu", "host"]
    slow_clock = library(Path(__file__).with_name("slow_clock.c"))
    # A host that boots later must agree with the others about the time of day.
    date = datetime.fromtimestamp(_STARTED_AT + (time.time() - _STARTED_AT) / SLOWDOWN, UTC)
    return [
        "env", f"RIG_SLOWDOWN={SLOWDOWN}", *program(system, "qemu-system-x86_64", "--preload", str(slow_clock)), *firmware,
        "-accel", "tcg,tb-size=1024", "-cpu", "EPYC,+svm,+npt,check=off", "-rtc", f"base={date:%Y-%m-%dT%H:%M:%S},clock=vm",
    ]
