"""Builds a rig and runs a scenario in it, with the names that the NixOS test driver gives a script."""

import contextlib
import os
import shutil
import signal
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from cache import CACHE, tell
from suite.catalog import kvm_scenarios, on_nixos
from clients import Clients
from guests.cloud_image import cloud_image
from host import RUN
from image import image
from install import MEASURED, TESTS, claims, downgrade, example, hosts, install, instances, script, upgrade
from isolation import cgroups
from kvm.disk import boot_files
from kvm.rig import KvmRig
from machine import BaseMachine, Failure, Machine
from network import Network, run
from observer import Observer
from guests.postgres import system_disk
from pulses import Pulses
from report import Report, quantile
from store import MOBILE, store, within_limit
from takeover import BY_HAND, Takeover, boot_by_hand, http_get

SCENARIO_TIMEOUT = 240
# Benchmark → the scenario whose hosts it uses, instead of those in tests/measure.
OTHER_HOSTS = {
    "directory": "tunnels_follow_their_hosts", "tunnel": "a_tunnel_uses_the_kernels_wireguard",
    "firewall": "firewalls_match_their_model", "narrow_migration": "a_guest_migrates_live",
    "service": "a_floating_address_has_one_holder", "service_failure": "a_floating_address_has_one_holder",
}
PRELUDE = TESTS / "prelude.py"


class TimeLimit:
    """Ends a script that hangs. It begins again with each subtest, because the sum of many depends on the machine's speed."""

    def __init__(self) -> None:
        self.seconds = 0

    def set(self, seconds: int) -> None:
        """Sets the limit, or removes it with 0."""
        self.seconds = seconds
        self.restart()

    def restart(self) -> None:
        signal.alarm(self.seconds)


TIME_LIMIT = TimeLimit()


def prepare(scenarios: Sequence[str] = ()) -> None:
    """Download and build what a rig is made of. Outside, since there is no network inside."""
    scripts = [script(name) if name in claims() else MEASURED / f"{name}.py" for name in scenarios]
    scripts += [file for name in scenarios for file in TESTS.glob(f"scenarios/*/{name}/rig.py")]
    if any("cloud_image" in file.read_text() for file in scripts):
        cloud_image()
    if any("guests.postgres" in file.read_text() for file in scripts):
        system_disk()
    if {OTHER_HOSTS.get(name, name) for name in scenarios} & set(kvm_scenarios()):
        boot_files()
    else:
        store(instances())


class Rig:
    """The hosts of one scenario and the network between them. Only inside of `isolate`."""

    timeout = SCENARIO_TIMEOUT

    def __init__(self, names: list[str]) -> None:
        nix, self.runners = store(instances())
        run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
        RUN.mkdir()
        for home in cgroups().values():
            home.mkdir(exist_ok=True)
        self.network = Network()
        root = image() / "root"
        self.machines = [Machine(name, number, names, self.network, root, nix) for number, name in enumerate(names, 1)]
        self.observer = Observer(self.machines, self.runners)
        self.pulses = Pulses(self.machines, [name for name in self.runners if name.rpartition("-")[0] in MOBILE])

    @classmethod
    def of(cls, claim: str, agent: Path) -> "Rig":
        """The hosts that a scenario wants, with Blixard installed, all off."""
        rig = cls(hosts(claim))
        for machine in rig.machines:
            install(machine, claim, agent, rig.runners)
        return rig

    def start_all(self) -> None:
        for machine in self.machines:
            machine.start()

    def names(self) -> dict[str, Any]:
        """Returns the names that only scripts on these hosts have."""
        return {
            "upgrade": upgrade, "downgrade": downgrade, "observer": self.observer, "Clients": Clients,
            "Takeover": Takeover, "boot_by_hand": lambda host: boot_by_hand(host, self.runners), "BY_HAND": BY_HAND,
            "pulses": self.pulses,
        }

    def check(self) -> None:
        self.observer.check()
        self.pulses.check()


def _names(rig: Rig | KvmRig, claim: str) -> dict[str, Any]:
    """What a script finds defined. The last two lines are what the NixOS test driver has nothing of."""
    given: dict[str, Any] = {machine.name.replace("-", "_"): machine for machine in rig.machines}
    if len(rig.machines) == 1:
        given["machine"] = rig.machines[0]
    return given | {
        "machines": rig.machines, "network": rig.network, "os": os, "subtest": subtest, "retry": retry,
        "start_all": rig.start_all, "join_all": lambda: [machine.wait_for_shutdown() for machine in rig.machines],
        "example": example, "keep": lambda file: keep(claim, file), "scratch": RUN, "time_limit": TIME_LIMIT.set,
        "http_get": http_get, "quantile": quantile, **rig.names(),
    }


@contextlib.contextmanager
def subtest(name: str) -> Iterator[None]:
    begun = time.monotonic()
    TIME_LIMIT.restart()
    try:
        yield
    except BaseException:
        print(f"  ✗ {name} ({time.monotonic() - begun:.1f} s)", flush=True)
        raise
    print(f"  ✓ {name} ({time.monotonic() - begun:.1f} s)", flush=True)


def retry(fn: Callable[[bool], bool], timeout: int = 900) -> None:
    """Until `fn(False)`; at the end `fn(True)`, which may say what is missing."""
    timeout = within_limit(timeout)
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        if fn(False):
            return
        time.sleep(0.1)
    if not fn(True):
        raise Failure(f"action timed out after {timeout} seconds")


def run_scenario(claim: str, agent: Path) -> bool:
    """Run it, and say what went wrong if something did."""
    return _run_on_hosts_of(claim, claim, script(claim), agent)


def run_script(scenario: str, file: Path, agent: Path) -> bool:
    """Runs a script on the hosts of a scenario. The logs are named after the script."""
    return _run_on_hosts_of(scenario, file.stem, file, agent)


def _run_on_hosts_of(scenario: str, title: str, file: Path, agent: Path) -> bool:
    rig = KvmRig(scenario, agent) if scenario in kvm_scenarios() else Rig.of(scenario, agent)
    # The NixOS test driver gives each command a terminal, on which a question waits forever.
    if isinstance(rig, Rig) and title in on_nixos():
        for machine in rig.machines:
            machine.has_terminal = True
    # A scenario that also runs on NixOS keeps the steps that only the rig needs in rig.py.
    preparation = TESTS.glob(f"scenarios/*/{scenario}/rig.py")
    return _run(title, rig, [*preparation, file], _names(rig, title))


def measure(part: str, agent: Path) -> bool:
    """Measure it, and say whether each of its gates holds."""
    hosts_of = OTHER_HOSTS.get(part, MEASURED.name)
    rig = KvmRig(hosts_of, agent) if hosts_of in kvm_scenarios() else Rig.of(hosts_of, agent)
    report = Report()
    scripts = [MEASURED / f"{name}.py" for name in ([part] if part in OTHER_HOSTS else ["prelude", part])]
    return _run(part, rig, scripts, _names(rig, MEASURED.name) | {"report": report}) and report.end()


def _run(title: str, rig: Rig | KvmRig, scripts: list[Path], names: dict[str, Any]) -> bool:
    begun = time.monotonic()
    print(title, flush=True)

    def too_long(*_: object) -> None:
        raise Failure(f"this step has exceeded its time limit of {TIME_LIMIT.seconds} s")

    signal.signal(signal.SIGALRM, too_long)
    TIME_LIMIT.set(rig.timeout)
    try:
        for script in (PRELUDE, *scripts):
            names["__file__"] = str(script)
            exec(compile(script.read_text(), script, "exec"), names)  # as one script, which is what NixOS makes of it
        rig.check()
    except BaseException as error:  # a failed `assert` of the scenario, Ctrl-C, and a bug of its own alike
        TIME_LIMIT.set(0)
        _explain(title, error, rig, scripts)
        return False
    finally:
        TIME_LIMIT.set(0)
        for machine in rig.machines:
            machine.pull_plug()
    print(f"  passed in {time.monotonic() - begun:.1f} s", flush=True)
    return True


def _explain(claim: str, error: BaseException, rig: Rig | KvmRig, scripts: list[Path]) -> None:
    where = [frame for frame in traceback.extract_tb(error.__traceback__)
             if Path(frame.filename) in scripts
             or frame.filename.startswith(str(TESTS)) and not frame.filename.startswith(str(TESTS / "rig"))]
    print("".join(f"  at {os.path.relpath(frame.filename, TESTS.parent)}:{frame.lineno}: {frame.line}\n" for frame in where)
          + f"  {type(error).__name__}: {error}", flush=True)
    if not isinstance(error, AssertionError | KeyboardInterrupt):
        traceback.print_exception(error)
    show_hosts(rig.machines, logs(claim))


def logs(claim: str) -> Path:
    """Where to look when a scenario has failed."""
    return CACHE / "logs" / claim


def keep(claim: str, file: Path) -> Path:
    """Copy a file to where it outlives the rig, beside the journals; where it is then."""
    logs(claim).mkdir(parents=True, exist_ok=True)
    return Path(shutil.copy(file, logs(claim)))


def show_hosts(machines: Sequence[BaseMachine], logs: Path) -> None:
    """What there is to know of hosts on which something went wrong, in short on stderr and at length in `logs`."""
    for machine in machines:
        lines = machine.save_journal(logs / f"{machine.name}.log")
        state = "is off"
        if machine.is_running():
            state = machine.execute("blixard status 2>&1 || true; systemctl --failed --no-legend", timeout=20)[1].rstrip()
        tell("\n".join([f"--- {machine.name}", state, *[line for line in lines if "blixard" in line][-40:]]))
    tell(f"--- all journals: {logs}")
