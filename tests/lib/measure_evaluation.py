"""Compares the evaluation of the template's three hosts with that of one, both with five VMs.

    NIX_PATH=nixpkgs=DIR:microvm=DIR python3 tests/lib/measure_evaluation.py
"""

import statistics
import sys
import tempfile
import time
from pathlib import Path

import check_install

ROUNDS = 3
THRESHOLD = 2.0
GOAL = 1.3
ATTRIBUTES = {"one host": "nixosConfigurations.alpha.config.system.build.toplevel", "three hosts": "hosts"}


def main(scratch: Path) -> None:
    sources = check_install.find_sources() or sys.exit(__doc__)
    check_install.isolate(scratch)
    clone = scratch / "clone"
    flake = scratch / "flake"
    check_install.commit_work_tree(clone)
    check_install.use_template(clone, flake, query="")
    check_install.add_guests(flake, 4)
    overrides = check_install.override_inputs(*sources)

    def evaluate(attribute: str) -> float:
        started = time.monotonic()
        check_install.shell(f"nix eval --raw --no-eval-cache {overrides} .#{attribute}.drvPath", flake)
        return time.monotonic() - started

    # The first evaluation also fills the store.
    evaluate(ATTRIBUTES["three hosts"])
    rounds = [{name: evaluate(attribute) for name, attribute in ATTRIBUTES.items()} for _ in range(ROUNDS)]
    seconds = {name: statistics.median(times[name] for times in rounds) for name in ATTRIBUTES}
    ratio = seconds["three hosts"] / seconds["one host"]
    print(", ".join(f"{name}: {median:.1f} s" for name, median in seconds.items()))
    print(f"ratio: {ratio:.2f} (threshold {THRESHOLD}, goal {GOAL})")
    sys.exit(ratio > THRESHOLD)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary).resolve())
