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
    # These are busy for minutes, and would approach their time limits with a smaller share.
    "scenario the_page_*": 1,
    "scenario a_guest_keeps_its_root_volume": 1,
    "scenario getting_started_works_as_written": 1,
    "scenario one_vm_is_deployed_alone": 0.8,
    "scenario no_checkout_undoes_a_colleague": 0.8,
    "scenario the_docs_examples_run": 0.8,
    "scenario firewalls_match_their_model": 0.8,
    "scenario a_cluster_heals_during_maintenance": 0.8,
    "scenario a_guest_migrates_live": 0.8,
    "scenario a_proxy_loses_no_request": 1,
    "scenario a_service_loses_no_request": 1.2,
    "scenario the_templates_service_fails_over": 1.2,
    "scenario volume_jobs_run_on_any_host": 0.8,
    "scenario no_suspended_guest_runs_twice": 0.8,  # has a lease of 2 s
    "scenario *": 0.55,
    "*": 1,
}

# These jobs only compute, and have no deadline. The rig's hosts have eight times their priority, so they delay no scenario.
BACKGROUND = ["build of *", "Rust tests of core/*", "Rust tests of model/*", "Rust doctests"]


def is_background(name: str) -> bool:
    """Returns whether the job with this name may run beside a full queue."""
    return any(fnmatchcase(name, pattern) for pattern in BACKGROUND)


def weight_of(name: str) -> float:
    """Returns the weight of the job with this name."""
    return next(weight for pattern, weight in WEIGHTS.items() if fnmatchcase(name, pattern))
