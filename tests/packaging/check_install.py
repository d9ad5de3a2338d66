"""Follows the installation steps of the README and the tutorials from a local Git URL, with Nix and Git but no network.

Each resulting flake must lock its input `blixard` to that repository. With NIX_PATH=nixpkgs=DIR:microvm=DIR, it must also
evaluate to a host system without a warning, and the template must evaluate each guest once for all hosts.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
HARDWARE = ROOT / "tests/scenarios/docs/getting_started_works_as_written/hardware.nix"
EXISTING_FLAKE = "docs/tutorials/existing-flake.md"
# The flake that a reader already has, with the additions that the pages describe.
OWN_FLAKE = """{
  inputs.nixpkgs.url = "github:NixOS/nixpkgs/nixos-unstable";
  INPUTS
  outputs = { nixpkgs, blixard, ... }: {
    nixosConfigurations.alpha = nixpkgs.lib.nixosSystem {
      system = "x86_64-linux";
      modules = [
        { networking.hostName = "alpha"; boot.loader.systemd-boot.enable = true; system.stateVersion = "26.11"; }
        { networking.bridges.br0.interfaces = [ "eno1" ]; }
        ./hardware.nix
        blixard.nixosModules.default
        ./module.nix
      ];
    };
  };
}
"""
TRACED_GUEST = """{ inputs, ... }: {
  imports = [ inputs.blixard.nixosModules.guest ];
  system.stateVersion = builtins.trace "guest evaluated" "26.11";
}"""


def shell(script: str, directory: Path) -> str:
    """Runs a script and returns its output. Exits if it fails."""
    done = subprocess.run(["bash", "-euc", script], cwd=directory, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"failed in {directory.name}:\n{script}\n{done.stderr}")
    return done.stdout


def blocks(page: str, language: str) -> list[str]:
    """Returns a page's code blocks in one language."""
    return re.findall(rf"^```{language}\n(.*?)^```$", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)


def isolate(scratch: Path) -> None:
    """Gives Nix and Git their own home, store and empty registry."""
    (scratch / "registry.json").write_text('{"version": 2, "flakes": []}')
    settings = [
        "experimental-features = nix-command flakes",
        "build-users-group =",
        "substituters =",
        f"flake-registry = {scratch}/registry.json",
        # `nix flake init` cannot use a chroot store.
        f"store = local?store={scratch}/store&state={scratch}/state&log={scratch}/log",
        "fsync-metadata = false",
    ]
    for name in [name for name in os.environ if name.startswith(("GIT_", "XDG_"))]:
        del os.environ[name]
    os.environ.update(HOME=str(scratch), NIX_CONFIG="\n".join(settings))


def commit_work_tree(clone: Path) -> None:
    """Creates a shallow repository with the current files, including uncommitted changes."""
    shutil.copytree(ROOT, clone, symlinks=True, ignore=shutil.ignore_patterns(".git", "target", ".*_cache"))
    shell("git init -b main && git add .", clone)
    shell("git -c user.name=test -c user.email= -c maintenance.auto=false commit -m test", clone)
    shell("git rev-parse HEAD > .git/shallow", clone)


def extend_own_flake(page: str, clone: Path, flake: Path) -> None:
    """Adds the tutorial's input and the first module of a page to an existing flake."""
    flake.mkdir()
    (flake / "flake.nix").write_text(OWN_FLAKE.replace("INPUTS", shell(blocks(EXISTING_FLAKE, "sh")[0], clone)))
    (flake / "module.nix").write_text(blocks(page, "nix")[0])
    shutil.copy(HARDWARE, flake)


def use_template(clone: Path, flake: Path, query: str) -> None:
    """Follows Getting started up to the deployment, with a recorded survey. The query is appended to the URL."""
    page = "docs/tutorials/getting-started.md"
    locate, create = blocks(page, "sh")[:2]
    flake.mkdir()
    shell(f"{locate}BLIXARD_FLAKE+='{query}'\ncd {flake}\n{create}", clone)
    (flake / "site.nix").write_text(blocks(page, "nix")[0])
    for host in ("alpha", "beta", "gamma"):
        shutil.copy(HARDWARE, flake / f"hardware-{host}.nix")
        shutil.copy(HARDWARE.with_name("facts.json"), flake / f"facts-{host}.json")


def lock(flake: Path, clone: Path, overrides: str) -> None:
    """Locks a flake, and checks where its input `blixard` comes from."""
    # Checked first, so that Nix never fetches a wrong address.
    url = shell("nix eval --raw --file flake.nix inputs.blixard.url", flake)
    if url.partition("?")[0] != f"git+file://{clone}":
        sys.exit(f"{flake.name}: the input blixard is {url}, not the clone")
    locks = json.loads(shell(f"nix flake metadata --json {overrides}", flake))["locks"]
    if locks["nodes"]["blixard"]["locked"]["rev"] != shell("git rev-parse HEAD", clone).strip():
        sys.exit(f"{flake.name}: the input blixard is not locked to the clone's commit")


def add_guests(flake: Path, count: int) -> None:
    """Adds VMs to a flake made from the template. Each prints a trace whenever its guest is evaluated."""
    guests = "".join(f"  services.blixard.vms.extra{n}.config = {TRACED_GUEST};\n" for n in range(count))
    vms = flake / "vms.nix"
    vms.write_text(vms.read_text().rstrip().removesuffix("}") + guests + "}\n")


def check_shared_evaluation(flake: Path, overrides: str) -> None:
    """Checks that building all hosts of the template evaluates a guest once."""
    add_guests(flake, 1)
    evaluations = shell(f"nix eval --raw {overrides} .#hosts.drvPath 2>&1", flake).count("trace: guest evaluated")
    if evaluations != 1:
        sys.exit(f"{flake.name}: three hosts evaluate a guest {evaluations} times")


def find_sources() -> list[str]:
    """Returns the sources of nixpkgs and microvm.nix, or nothing unless NIX_PATH has both."""
    found = shell("nix-instantiate --find-file nixpkgs microvm || true", ROOT).splitlines()
    return found if len(found) == 2 else []


def override_inputs(nixpkgs: str, microvm: str) -> str:
    """Returns the options with which a flake uses these sources."""
    inputs = {"nixpkgs": nixpkgs, "blixard/nixpkgs": nixpkgs, "blixard/microvm": microvm}
    return " ".join(f"--override-input {name} 'path:{path}'" for name, path in inputs.items())


def add_to_store(source: str) -> str:
    """Returns a copy of a flake input in the store. Nix would read any other directory again in each evaluation."""
    return shell(f"nix store add-path --name source '{source}'", ROOT).strip()


def write_lock(flake: Path, nixpkgs: str, microvm: str) -> None:
    """Locks a flake to these sources, for programs that pass no options to Nix. The second run restores `follows`."""
    shell(f"nix flake lock {override_inputs(nixpkgs, microvm)}; nix flake lock", flake)


def main(scratch: Path) -> None:
    sources = find_sources()
    isolate(scratch)
    empty = scratch / "empty"
    empty.mkdir()
    (empty / "flake.nix").write_text("{ outputs = _: { }; }")
    overrides = override_inputs(*(sources or [str(empty)] * 2))

    clone = scratch / "clone"
    commit_work_tree(clone)
    flakes = scratch / "flakes"
    flakes.mkdir()
    extend_own_flake("README.md", clone, flakes / "quick-start")
    extend_own_flake(EXISTING_FLAKE, clone, flakes / "existing-flake")
    use_template(clone, flakes / "getting-started", query="")
    use_template(clone, flakes / "getting-started-on-a-branch", query="&ref=main")
    for flake in sorted(flakes.iterdir()):
        lock(flake, clone, overrides)
        system = ".#nixosConfigurations.alpha.config.system.build.toplevel.drvPath"
        evaluate = f"NIX_ABORT_ON_WARN=1 nix eval --raw {overrides} {system}"
        print(f"{flake.name}:", shell(evaluate, flake) if sources else "locked; evaluation requires NIX_PATH")
    if sources:
        print(shell(f"nix eval --raw {overrides} .#apps.x86_64-linux.deploy.program", flakes / "getting-started"))
        check_shared_evaluation(flakes / "getting-started", overrides)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary).resolve())
