"""Chooses the length and the seed of a randomised scenario."""

import os
import random
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


def rounds_and_seed(*, rounds: int) -> tuple[int, int]:
    """Prints and returns the defaults, or BLIXARD_ROUNDS and BLIXARD_SEED. A longer run draws its default seed."""
    chosen_rounds = int(os.environ.get("BLIXARD_ROUNDS") or rounds)
    default_seed = random.randrange(2**32) if chosen_rounds > rounds else seed_of_source()
    chosen_seed = int(os.environ.get("BLIXARD_SEED") or default_seed)
    print(f"  {chosen_rounds} rounds, seed {chosen_seed}", flush=True)
    return chosen_rounds, chosen_seed


def seed_of_source(root: Path = ROOT) -> int:
    """Returns a seed from Git's hash of the folder `agent`, or 0 outside a repository.

    Each commit that changes the agent then meets other faults, and the same ones on every machine.
    """
    # The rig runs as root, in a checkout that may belong to another user.
    command = ["git", "-c", f"safe.directory={root}", "rev-parse", "HEAD:agent"]
    found = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    return int(found.stdout[:8], 16) if found.returncode == 0 else 0
