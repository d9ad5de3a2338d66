"""The queue that runs builds, checks, Rust tests and scenarios, as many at once as their weights allow."""

import os
import re
import shlex
import subprocess
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from suite.weights import CPUS, is_background

SCENARIO = "scenario "  # the prefix of a scenario's job name
# How much of a failed job's output is shown.
HEAD_LINES = 40
PANIC_LINES = 100
TAIL_LINES = 160
SUBTEST_LINES = 2
PASSED_SUBTEST = "  ✓ "
# What a test prints if it cannot run on this machine.
SKIPPED = re.compile(r"^skipped .+: .+$", re.MULTILINE)


@dataclass(frozen=True)
class Job:
    name: str
    command: Sequence[str]
    weight: float
    prerequisite: str = ""  # an earlier job that must pass first, if it is in the queue


@dataclass(frozen=True)
class Result:
    job: Job
    passed: bool
    output: str
    seconds: float = 0
    cpu_seconds: float = 0


class Running:
    """A job whose process has started."""

    def __init__(self, job: Job, logs: Path) -> None:
        self.job = job
        self._started = time.monotonic()
        self._log = logs / (re.sub(r"\W", "-", job.name) + ".log")
        self._log.unlink(missing_ok=True)  # after a run with sudo, it belongs to root
        with self._log.open("w") as log:
            self.process = subprocess.Popen(job.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def finish(self, wait_status: int, cpu_seconds: float) -> Result:
        """Returns the result, once the caller has reaped the process."""
        self.process.returncode = os.waitstatus_to_exitcode(wait_status)
        output = self._log.read_text(errors="replace")
        # No process waits for those of a killed host, so the rig reports the usage of its cgroup.
        if reported := re.search(r"^rig: used ([\d.]+) CPU seconds$", output, re.MULTILINE):
            cpu_seconds = float(reported[1])
        return Result(self.job, self.process.returncode == 0, output, time.monotonic() - self._started, cpu_seconds)


def next_job(waiting: Sequence[Job], running: Sequence[Job], cpus: int) -> Job | None:
    """Returns the job to start now, if any.

    A job starts once half of its weight fits, which keeps the total as close to `cpus` as possible. Only a job that
    waits for its prerequisite is overtaken.

    One background job always runs besides, and uses the CPU time in which the others wait. Further ones start only
    when no other job is ready.
    """
    unfinished = {job.name for job in (*waiting, *running)}
    ready = [job for job in waiting if job.prerequisite not in unfinished]
    background = next((job for job in ready if is_background(job.name)), None)
    foreground = next((job for job in ready if not is_background(job.name)), None)

    if background and not any(is_background(job.name) for job in running):
        return background
    if foreground:
        return foreground if fits(foreground, [job for job in running if not is_background(job.name)], cpus) else None
    return background if background and fits(background, running, cpus) else None


def fits(job: Job, others: Sequence[Job], cpus: int) -> bool:
    return not others or sum(other.weight for other in others) + job.weight / 2 <= cpus


def run_jobs(jobs: Sequence[Job], logs: Path, cpus: int = CPUS) -> Iterator[Result]:
    """Yields the result of each job when it ends. The caller must have no other child processes."""
    logs.mkdir(parents=True, exist_ok=True)
    waiting = list(jobs)
    running: dict[int, Running] = {}
    failed: set[str] = set()
    while waiting or running:
        if job := next_job(waiting, [one.job for one in running.values()], cpus):
            waiting.remove(job)
            if job.prerequisite not in failed:
                started = Running(job, logs)
                running[started.process.pid] = started
                continue
            result = Result(job, passed=False, output=f"not started, because '{job.prerequisite}' failed")
        else:
            pid, status, usage = os.wait3(0)
            result = running.pop(pid).finish(status, usage.ru_utime + usage.ru_stime)
        if not result.passed:
            failed.add(result.job.name)
        yield result


def describe(result: Result) -> str:
    """Returns the report of a job, with the tests that it skipped. A failure has its output, and how to repeat it."""
    job = result.job
    usage = result.cpu_seconds / result.seconds if result.seconds else 0
    cost = f"{result.seconds:.0f} s, {result.cpu_seconds:.0f} CPU s, usage {usage:.2f}, weight {job.weight:g}"
    lines = [f"{'ok' if result.passed else 'FAILED':7} {job.name} ({cost})"]
    lines += SKIPPED.findall(result.output)
    # A longer randomised run ends with its statistics.
    if not result.passed or (job.name.startswith(SCENARIO) and "BLIXARD_ROUNDS" in os.environ):
        lines += [f"        {line}" for line in excerpt(result.output)]
    if not result.passed:
        lines += [f"repeat  {command}" for command in repeat_commands(job.name, result.output)]
    return "\n".join(lines)


def excerpt(output: str) -> list[str]:
    """Returns the start and the end of a long output, and the panics in between, with only the last passed subtests."""
    lines = output.splitlines()
    # Viewers of CI logs show only a few lines after a failure, so a long list of passed subtests must not hide its cause.
    passed = [number for number, line in enumerate(lines) if line.startswith(PASSED_SUBTEST)]
    hidden = set(passed[:-SUBTEST_LINES])
    lines = [line for number, line in enumerate(lines) if number not in hidden]
    if len(lines) <= HEAD_LINES + TAIL_LINES:
        return lines
    middle = "\n".join(lines[HEAD_LINES:-TAIL_LINES])
    panics = re.findall(r"^.*(?: panicked at |timeout: sending signal).*(?:\n.*){0,8}", middle, re.MULTILINE)
    return [*lines[:HEAD_LINES], "…", *"\n".join(panics).splitlines()[:PANIC_LINES], "…", *lines[-TAIL_LINES:]]


def repeat_commands(name: str, output: str) -> list[str]:
    """Returns the commands that repeat what has failed in a job."""
    if name.startswith(SCENARIO):
        seed = re.search(r"^ +(\d+) rounds, seed (\d+)$", output, re.MULTILINE)
        variables = f"BLIXARD_ROUNDS={seed[1]} BLIXARD_SEED={seed[2]} " if seed else ""
        return [f"{variables}tests/all --scenarios {name.removeprefix(SCENARIO)}"]
    # The last line about each test counts. A test that was still running when its program was killed has failed too.
    tests = dict(re.findall(r"^test (\S+) (?:- should panic )?(?:\.\.\. |has been )(\w*)", output, re.MULTILINE))
    failed = [test for test, state in tests.items() if state not in ("ok", "ignored")]
    if failed and name.startswith("Rust tests of "):
        return [f"tests/all --rust {shlex.quote(test)}" for test in failed]
    return [f"tests/all --check {shlex.quote(name)}"]
