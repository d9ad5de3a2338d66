"""The weight of each job in the queue of jobs.py: how many CPUs it keeps busy on average.

Each result shows the job's usage beside its weight. Jobs slow each other down, so round the usage up.
"""

import math
import os
from fnmatch import fnmatchcase

CPUS = len(os.sched_getaffinity(0))
ALONE = math.inf

# The first pattern that matches a job's name applies.
WEIGHTS: dict[str, float] = {
    "build*": CPUS,
    # tests/checks.sh gives each program threads for half of the CPUs.
    "Rust tests of *": CPUS / 2,
    "scenario the_fence_needs_nobody": ALONE,  # measures fencing latency
    "scenario what_was_answered_is_linearizable": ALONE,  # its clients saturate the CPUs
    "scenario *": 0.6,
    "*": 1,
}


def weight_of(name: str) -> float:
    """Returns the weight of the job with this name."""
    return next(weight for pattern, weight in WEIGHTS.items() if fnmatchcase(name, pattern))
