"""Runs scenarios in parallel, because they mostly wait. Scenarios that measure time run alone."""

import json
import os
import subprocess
import sys
import time
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from pathlib import Path

from cache import CACHE
from install import instances, script

# Scenario → why it must run alone.
ALONE = {
    "a_host_that_is_cut_off_stops_in_time": "measures fencing latency",
    "an_agent_that_does_nothing_loses_its_vms": "measures lease timing",
    "no_instance_lives_twice": "measures failover latency",
    "the_fence_needs_nobody": "measures fencing latency",
    "what_was_answered_is_linearizable": "its clients saturate the CPUs",
}
# Scenario → its CPU cost in ordinary guests. These scenarios boot their guests or keep them writing; others resume idle
# guests from a snapshot.
BOOTING = {"a_guest_keeps_its_small_files": 3, "a_running_vms_volumes_are_backed_up_and_restored": 3,
           "a_vm_of_microvm_nix_moves_in": 3, "a_vm_that_shares_the_store_fails_over": 3,
           "a_vm_uses_a_directory_of_its_host": 3, "a_vm_moves_with_its_volumes": 3,
           "a_replicated_vm_survives_its_host": 3, "no_acknowledged_write_is_lost": 4,
           "a_guest_migrates_live": 2, "a_guest_migrates_with_its_storage": 2, "no_migration_runs_a_guest_twice": 2,
           "a_replicated_vm_stays_protected": 2, "a_migrated_guest_keeps_its_setup": 2,
           "no_suspended_guest_runs_twice": 3, "the_docs_examples_run": 2, "the_page_shows_300_hosts": 4}
# Guests and their hosts share the CPUs: 2 guests per CPU leave a third of the time idle, and 3.5 leave a tenth.
GUESTS_AT_ONCE = int(os.environ.get("BLIXARD_GUESTS", 3 * (os.cpu_count() or 1)))
# Many scenarios only wait for leases to expire. One more may start after each interval in which the CPUs were this idle.
IDLE_INTERVAL = 3
IDLE_SHARE = 0.3
GUESTS_WHEN_IDLE = GUESTS_AT_ONCE * 3 // 2
LAST_RUN = CACHE / "last-run.json"  # scenario → whether it passed, and the seconds that it took
SHOWN_LINES = 40, 160  # at the start, which has the failure, and at the end

Result = tuple[bool, float]


def run_all(claims: list[str]) -> list[str]:
    """Returns the failed scenarios. Each is reported when it finishes. Those that failed last time run first."""
    last: dict[str, Result] = json.loads(LAST_RUN.read_text()) if LAST_RUN.exists() else {}

    def urgency(claim: str) -> tuple[bool, int, float]:
        # For a scenario that has never run here, only its size is known.
        passed, seconds = last.get(claim, (True, float(script(claim).stat().st_size)))
        return passed, -_guests(claim), -seconds  # small and short ones fill the gaps

    ordered = sorted(claims, key=urgency)
    results = _run_side_by_side([claim for claim in ordered if claim not in ALONE])
    results |= {claim: _run(claim) for claim in ordered if claim in ALONE}
    LAST_RUN.write_text(json.dumps(last | results, indent=1))
    return [claim for claim in claims if not results[claim][0]]


def _run_side_by_side(claims: list[str]) -> dict[str, Result]:
    """A scenario starts once there is capacity for its guests. Smaller scenarios may start before a larger one."""
    results: dict[str, Result] = {}
    waiting, running = {claim: _guests(claim) for claim in claims}, dict[Future[Result], tuple[str, int]]()
    limit = GUESTS_AT_ONCE
    with ThreadPoolExecutor(GUESTS_WHEN_IDLE) as pool:
        while waiting or running:
            free = limit - sum(guests for _, guests in running.values())
            limit = GUESTS_AT_ONCE
            if claim := next((claim for claim, guests in waiting.items() if guests <= free), None):
                running[pool.submit(_run, claim)] = claim, waiting.pop(claim)
                continue
            idle_before = _idle_seconds()
            done = wait(running, IDLE_INTERVAL, FIRST_COMPLETED).done
            if _idle_seconds() - idle_before > IDLE_SHARE * IDLE_INTERVAL:
                limit = GUESTS_WHEN_IDLE
            for ended in done:
                claim, _ = running.pop(ended)
                results[claim] = ended.result()
    return results


def _idle_seconds() -> float:
    """Returns for how long the average CPU has been idle since boot."""
    return float(Path("/proc/uptime").read_text().split()[1]) / (os.cpu_count() or 1)


def _guests(claim: str) -> int:
    """Returns the number of guests that a scenario boots initially; at least one, because hosts also use CPU time."""
    return min(BOOTING.get(claim, max(len(instances(claim)), 1)), GUESTS_AT_ONCE)


def _run(claim: str) -> Result:
    begun = time.monotonic()
    done = subprocess.run([sys.executable, sys.argv[0], claim], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                          stderr=subprocess.STDOUT, text=True, errors="replace", check=False)
    passed, seconds = done.returncode == 0, time.monotonic() - begun
    # A longer randomised run ends with its statistics.
    is_quiet = passed and "BLIXARD_ROUNDS" not in os.environ
    said = "" if is_quiet else "".join(f"\n        {line}" for line in _shortened(done.stdout.splitlines()))
    print(f"{'ok     ' if passed else 'FAILED '} scenario {claim} ({seconds:.0f} s){said}", flush=True)
    return passed, seconds


def _shortened(lines: list[str]) -> list[str]:
    start, end = SHOWN_LINES
    return lines if len(lines) <= start + end else [*lines[:start], "…", *lines[-end:]]
