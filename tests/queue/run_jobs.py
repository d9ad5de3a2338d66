"""Runs jobs in the queue of ../rig/suite/jobs.py, and reports each result.

    python3 tests/queue/run_jobs.py LOG_DIRECTORY RESULTS_FILE < JOBS

Each input line is a job: its name, its prerequisite (may be empty) and the words of its command, separated by tabs.
"""

import signal
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "rig"))

from suite.jobs import Job, describe, run_jobs
from suite.weights import weight_of


def main(logs: Path, results: Path) -> int:
    rows = [line.split("\t") for line in sys.stdin.read().splitlines()]
    jobs = [Job(name, command, weight_of(name), prerequisite) for name, prerequisite, *command in rows]
    passed = True
    for result in run_jobs(jobs, logs):
        text = describe(result)
        print(text, flush=True)
        with results.open("a") as file:
            file.write(f"{text}\n")
        passed &= result.passed
    return 0 if passed else 1


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # The terminal interrupts the jobs too.
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2])))
