"""Chooses the length and the seed of a randomised scenario."""

import os
import random


def rounds_and_seed(*, rounds: int, seed: int) -> tuple[int, int]:
    """Prints and returns these defaults, or BLIXARD_ROUNDS and BLIXARD_SEED. A longer run draws its default seed."""
    chosen_rounds = int(os.environ.get("BLIXARD_ROUNDS") or rounds)
    default_seed = random.randrange(2**32) if chosen_rounds > rounds else seed
    chosen_seed = int(os.environ.get("BLIXARD_SEED") or default_seed)
    print(f"  {chosen_rounds} rounds, seed {chosen_seed}", flush=True)
    return chosen_rounds, chosen_seed
