"""Checks each scenario that runs on NixOS against the names that its test driver defines. MYPY is the first argument."""

import ast
import json
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
TESTS = HERE.parent
# Scenarios have no type annotations.
FOUND = ["arg-type", "attr-defined", "call-arg", "name-defined"]


def methods(*files: Path) -> set[str]:
    """The names of all methods in these files."""
    nodes = [node for file in files for node in ast.walk(ast.parse(file.read_text()))]
    classes = [node for node in nodes if isinstance(node, ast.ClassDef)]
    return {each.name for node in classes for each in node.body if isinstance(each, ast.FunctionDef)}


def faults_of(claim: Path, foreign: set[str]) -> list[str]:
    """Returns the rig-only methods that a scenario calls. mypy cannot infer the type of most hosts."""
    file = claim / "scenario.py"
    used = [node for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.Attribute)]
    return [f"{claim.name}:{node.lineno}: hosts have no {node.attr}" for node in used if node.attr in foreign]


def script(claim: Path) -> str:
    """Returns a scenario as the driver receives it, with type declarations for the predefined names."""
    hosts = sorted(json.loads((TESTS / f"rendered/scenarios/{claim.name}.json").read_text())["hosts"])
    given = ["from nixos_driver import Machine, start_all, subtest", *(f"{host}: Machine" for host in hosts)]
    return "\n".join([*given, (TESTS / "prelude.py").read_text(), (claim / "scenario.py").read_text()])


def main(mypy: str) -> int:
    directories = {path.name: path for path in TESTS.glob("scenarios/*/*")}
    claims = [directories[name] for name in json.loads((TESTS / "lib/on-nixos.json").read_text())]
    foreign = methods(TESTS / "rig/machine.py", TESTS / "rig/host.py") - methods(HERE / "nixos_driver.pyi")
    with tempfile.TemporaryDirectory() as scratch:
        for claim in claims:
            Path(scratch, f"{claim.name}.py").write_text(script(claim))
        Path(scratch, "mypy.ini").write_text(f"[mypy]\ncheck_untyped_defs = true\nmypy_path = {HERE}\n")
        command = [mypy, "--config-file", f"{scratch}/mypy.ini", "--no-error-summary", scratch]
        said = subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
    faults = [line.removeprefix(f"{scratch}/") for line in said if any(f"[{code}]" in line for code in FOUND)]
    faults += [fault for claim in claims for fault in faults_of(claim, foreign)]
    print("\n".join(faults))
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
