"""Runs as many scenarios in parallel as the machine can serve. Scenarios that measure time run alone."""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from pathlib import Path

from cache import CACHE
from install import script

# Scenario → why it must run alone.
ALONE = {
    "the_fence_needs_nobody": "measures fencing latency",
    "what_was_answered_is_linearizable": "its clients saturate the CPUs",
}
CPUS = len(os.sched_getaffinity(0))
# Scenarios mostly wait. Between these numbers, another starts only after an interval in which the CPUs had time to spare.
MIN_RUNNING, MAX_RUNNING = CPUS, 2 * CPUS
INTERVAL_SECONDS = 1.5
IDLE_SHARE = 0.12
LAST_RUN = CACHE / "last-run.json"  # scenario → whether it passed, and the seconds that it took
SHOWN_LINES = 40, 160  # at the start, which has the failure, and at the end

Result = tuple[bool, float]


def run_all(claims: list[str]) -> list[str]:
    """Returns the failed scenarios. Each is reported when it finishes. Those that failed last time run first."""
    last: dict[str, Result] = json.loads(LAST_RUN.read_text()) if LAST_RUN.exists() else {}

    def urgency(claim: str) -> tuple[bool, float]:
        # For a scenario that has never run here, only its size is known.
        passed, seconds = last.get(claim, (True, float(script(claim).stat().st_size)))
        return passed, -seconds  # short ones fill the gaps at the end

    ordered = sorted(claims, key=urgency)
    results = {claim: _run(claim) for claim in ordered if claim in ALONE}
    results |= run_side_by_side([claim for claim in ordered if claim not in ALONE], _run, _idle_seconds)
    LAST_RUN.write_text(json.dumps(last | results, indent=1))
    return [claim for claim in claims if not results[claim][0]]


def run_side_by_side(claims: list[str], run: Callable[[str], Result],
                     idle_seconds: Callable[[], float]) -> dict[str, Result]:
    """Starts the scenarios in order, so that a slow or busy machine runs fewer at once."""
    results: dict[str, Result] = {}
    waiting, running = list(claims), dict[Future[Result], str]()
    limit = MIN_RUNNING
    with ThreadPoolExecutor(MAX_RUNNING) as pool:
        while waiting or running:
            while waiting and len(running) < limit:
                claim = waiting.pop(0)
                running[pool.submit(run, claim)] = claim
            before = idle_seconds()
            for ended in wait(running, INTERVAL_SECONDS, FIRST_COMPLETED).done:
                results[running.pop(ended)] = ended.result()
            has_room = idle_seconds() - before > IDLE_SHARE * INTERVAL_SECONDS
            limit = min(max(len(running) + has_room, MIN_RUNNING), MAX_RUNNING)
    return results


def _idle_seconds() -> float:
    """Returns for how long the average CPU has been idle since boot.

    Work at a low priority does not count. It yields only within its own session or cgroup, and so not to the hosts.
    """
    rows = (line.split() for line in Path("/proc/stat").read_text().splitlines() if line.startswith("cpu"))
    own = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    ticks = sum(int(idle) for name, _, _, _, idle, *_ in rows if name in own)
    return ticks / os.sysconf("SC_CLK_TCK") / CPUS


def _run(claim: str) -> Result:
    begun = time.monotonic()
    done = subprocess.run([sys.executable, sys.argv[0], claim], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                          stderr=subprocess.STDOUT, text=True, errors="replace", check=False)
    passed, seconds = done.returncode == 0, time.monotonic() - begun
    # It has the time of each subtest.
    log = CACHE / "logs" / claim / "output.log"
    log.parent.mkdir(parents=True, exist_ok=True)
    log.write_text(done.stdout)
    # A longer randomised run ends with its statistics.
    is_quiet = passed and "BLIXARD_ROUNDS" not in os.environ
    said = "" if is_quiet else "".join(f"\n        {line}" for line in _shortened(done.stdout.splitlines()))
    if not passed:
        said += f"\nrepeat  {repeat_command(claim, done.stdout)}"
    print(f"{'ok     ' if passed else 'FAILED '} scenario {claim} ({seconds:.0f} s){said}", flush=True)
    return passed, seconds


def repeat_command(claim: str, output: str) -> str:
    """Returns the command that repeats a scenario, with the seed that it has printed."""
    seed = re.search(r"^ +\d+ rounds, seed (\d+)$", output, re.MULTILINE)
    return (f"BLIXARD_SEED={seed[1]} " if seed else "") + f"tests/all --scenarios {claim}"


def _shortened(lines: list[str]) -> list[str]:
    start, end = SHOWN_LINES
    return lines if len(lines) <= start + end else [*lines[:start], "…", *lines[-end:]]
