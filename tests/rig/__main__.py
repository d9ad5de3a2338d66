"""Run scenarios on the rig, or measure there.

    python3 tests/rig                            every scenario of tests/all, side by side
    python3 tests/rig CLAIM...                   these
    python3 tests/rig --kvm [SCENARIO...]        the scenarios of tests/kvm, or these of them, one at a time
    python3 tests/rig --hosts-of SCENARIO FILE.py
                                                 run a script on the hosts of a scenario, in place of its scenario.py
    python3 tests/rig --measure [PART...]        what is in tests/measure, or these parts of it
    python3 tests/rig --prepare                  download and build what hosts are made of
    python3 tests/rig --shell HOST [COMMAND...]  a root shell in a host of whichever rig is up

As root. The agent is the newest that cargo built, or BLIXARD_BIN. Exit status: how many scenarios failed, or parts of which a
gate doesn't hold.
"""

import os
import subprocess
import sys

from suite.arguments import hosts_of
from cache import CACHE
from suite.catalog import on_request
from driver import measure, prepare, run_scenario, run_script
from host import shell_in
from install import agent_binary, claims, parts
from isolation import find_host, is_isolated, isolate
from suite.jobs import SCENARIO, Job, describe, run_jobs
from suite.selection import Suite
from suite.weights import weight_of


def run_all(scenarios: list[str]) -> list[str]:
    """Runs the scenarios through the queue, and returns those that have failed."""
    jobs = [Job(SCENARIO + name, [sys.executable, sys.argv[0], name], weight_of(SCENARIO + name))
            for name in Suite().in_order(scenarios)]
    failed = []
    for result in run_jobs(jobs, CACHE / "logs"):
        print(describe(result), flush=True)
        if not result.passed:
            failed.append(result.job.name.removeprefix(SCENARIO))
    return failed


def main(arguments: list[str]) -> int:
    if os.geteuid() != 0:
        sys.exit("rig: needs root (try: sudo python3 tests/rig)")
    if arguments[:1] == ["--shell"]:
        leader = find_host(arguments[1])
        if leader is None:
            sys.exit(f"rig: no host {arguments[1]} is up; `tests/demo --keep` leaves three up")
        shell_in(leader, arguments[2:])
    if arguments[:1] == ["--help"]:
        sys.exit(__doc__)
    if arguments == ["--prepare"]:
        prepare()
        return 0
    if arguments[:1] == ["--hosts-of"]:
        scenario, file = hosts_of(arguments[1:], claims())
        agent = agent_binary(os.environ.get("BLIXARD_BIN"))
        if not is_isolated():
            prepare([scenario])
        isolate()
        return 0 if run_script(scenario, file, agent) else 1
    option = arguments[:1] if arguments[:1] in (["--measure"], ["--kvm"]) else []
    run = measure if option == ["--measure"] else run_scenario
    if option:
        known = parts() if option == ["--measure"] else on_request()
    else:
        known = sorted(set(claims()) - set(on_request()))
    asked = arguments[len(option):] or known
    unknown = set(asked) - set(known)
    if unknown:
        sys.exit(f"rig: there is no {', '.join(sorted(unknown))}; there are: {', '.join(known)}")
    agent = agent_binary(os.environ.get("BLIXARD_BIN"))
    if len(asked) == 1:
        if not is_isolated():
            prepare(asked)
        isolate(report_usage=True)
        return 0 if run(asked[0], agent) else 1
    prepare(asked)
    if option:
        failed = [one for one in asked
                  if subprocess.run([sys.executable, sys.argv[0], *option, one], check=False).returncode]
    else:
        failed = run_all(asked)
    print(f"{len(asked) - len(failed)} passed, {len(failed)} failed" + "".join(f"\n  {one}" for one in failed))
    return min(len(failed), 99)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
