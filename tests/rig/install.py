"""Puts Blixard on a rig's hosts: the agent, the units and files that the NixOS module rendered, a cluster secret.

tests/rendered/ holds them as a NixOS host would have them, with stand-ins for what only a build knows: the agent's
package is /opt/blixard, and a runner is a store path that ends in microvm-qemu-INSTANCE.
"""

import os
import re
from pathlib import Path

import rendered_files
from suite.catalog import scenario_directories
from image import put
from machine import BaseMachine, Machine

TESTS = Path(__file__).resolve().parent.parent
MEASURED = TESTS / "measure"
RENDERED = TESTS / "rendered"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", TESTS.parent / "target"))
STAND_IN_RUNNER = re.compile(r"/nix/store/[^/\s\"]*microvm-qemu-([a-z0-9-]+)")
AGENT = "/opt/blixard/bin/blixard"
NEXT_AGENT = "/opt/blixard-next/bin/blixard"
SECRET = "only-for-tests-" + "0123456789abcdef" * 2 + "\n"

# For a unit whose root directory has only the store.
DEBIAN_PROGRAMS = "[Service]\nBindReadOnlyPaths=/bin /lib /lib64 /usr\n"


def agent_binary(given: str | None) -> Path:
    """The agent to install: the one given, or the newest that cargo built."""
    if given:
        candidates = [Path(given)]
    else:
        candidates = [TARGET / profile / "blixard" for profile in ("release", "debug")]
    return _newest(candidates, "cargo build --release")


def example(name: str) -> Path:
    """A program of agent/testkit/examples/, the newest that cargo built."""
    candidates = [TARGET / profile / "examples" / name for profile in ("release", "debug")]
    return _newest(candidates, f"cargo build --workspace --example {name}")


def upgrade(machine: Machine) -> None:
    """Switch the host to the build that understands one level more."""
    build = _newest([TARGET / "debug/examples/blixard-next"], "tests/build next-level")
    if not os.path.exists(machine.path(NEXT_AGENT)):
        machine.copy_from_host(str(build), NEXT_AGENT)
    _switch(machine, AGENT, NEXT_AGENT)


def downgrade(machine: Machine) -> None:
    """Switch the host back to the build that it had first."""
    _switch(machine, NEXT_AGENT, AGENT)


def _switch(machine: Machine, old: str, new: str) -> None:
    """As on NixOS: every unit names another package, and only the agent is restarted."""
    machine.succeed(
        f"sed -i 's,{old},{new},' /etc/systemd/system/blixard*.service",
        f"ln -sf {new} /usr/local/bin/blixard",
        "systemctl daemon-reload",
    )
    machine.systemctl("restart blixard.service")  # what it has to do may be to stop


def _newest(candidates: list[Path], build: str) -> Path:
    built = [path.resolve() for path in candidates if path.is_file()]
    if not built:
        raise SystemExit(f"rig: nothing at {' or '.join(map(str, candidates))}: run `{build}` first")
    return max(built, key=lambda path: path.stat().st_mtime)


def claims() -> list[str]:
    """Every folder of tests/scenarios/AREA/ with a scenario in it."""
    return sorted(scenario_directories())


def script(claim: str) -> Path:
    """What its hosts go through."""
    return scenario_directories()[claim] / "scenario.py"


def parts() -> list[str]:
    """What can be measured: the scripts beside those hosts."""
    return sorted(path.stem for path in MEASURED.glob("*.py") if path.stem != "prelude")


def hosts(claim: str) -> list[str]:
    """The hosts of a claim, in the order in which they are numbered."""
    return list(rendered_files.load(claim))


def instances() -> set[str]:
    """Returns every instance that any scenario has a runner for."""
    return {name for path in rendered_files.DIRECTORY.glob("*.json") for name in STAND_IN_RUNNER.findall(path.read_text())}


def install(machine: BaseMachine, claim: str, agent: Path, runners: dict[str, str]) -> None:
    """Before the host's first boot."""
    units = machine.root / "etc/systemd/system"
    secret = None
    own = rendered_files.load(claim)[machine.name]
    shared = {path.name: path.read_text() for path in (RENDERED / "units").iterdir()}
    for name, text in sorted((shared | own.units).items()):
        put(units / name, text)
        if name.endswith(".service"):
            (units / f"{name}.d").mkdir(exist_ok=True)  # for the drop-ins of scenarios
        if "\nRootDirectory=" in text:
            put(units / f"{name}.d/debian.conf", DEBIAN_PROGRAMS)
        elif "\nProtectSystem=strict\n" in text:
            # From systemd 263, that setting covers /run too.
            put(units / f"{name}.d/read-only-run.conf", "[Service]\nReadOnlyPaths=/run\n")
        for target in re.findall(r"^WantedBy=(multi-user|sleep|sockets)\.target$", text, re.MULTILINE):
            wanted = units / f"{target}.target.wants" / name
            wanted.parent.mkdir(exist_ok=True)
            wanted.symlink_to(f"/etc/systemd/system/{name}")
        for template in re.findall(r"^RequiredBy=(.+)$", text, re.MULTILINE):
            for requirer in template.split():
                (units / f"{requirer}.requires").mkdir(exist_ok=True)
                (units / f"{requirer}.requires" / name).symlink_to(f"/etc/systemd/system/{name}")
        credential = re.search(r"^LoadCredential=cluster-secret:(\S+)$", text, re.MULTILINE)
        secret = credential[1] if credential else secret
    if secret is None:
        raise SystemExit(f"rig: no unit in {RENDERED / 'units'} loads the credential cluster-secret")
    put(machine.root / secret.lstrip("/"), SECRET, 0o600)
    for name, rendered in own.etc.items():
        text = STAND_IN_RUNNER.sub(lambda found: runners[found[1]], rendered)
        put(machine.root / "etc/blixard" / name, text)
    if own.udev_rules:
        put(machine.root / "etc/udev/rules.d/99-local.rules", own.udev_rules)
    machine.binds.append((agent, AGENT))
    (machine.root / "usr/local/bin/blixard").symlink_to(AGENT)
