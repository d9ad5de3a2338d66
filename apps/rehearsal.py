"""Boots the new systems of the VMs as test copies, before any host is switched."""

import shlex
import sys

from outcome import MANIFEST
from remote import Failure, Host, printable

# The exit statuses of `blixard plan --rehearse`. After any other, some VM was not rehearsed.
PASSED = "0"
FAILED = "4"


def rehearse(host: Host, system: str, *, is_dry_run: bool) -> None:
    """Prints the results. Fails if a VM has failed, or if the user does not want to continue without a result."""
    host.say("rehearsing the changed VMs; each takes its boot time and up to 30 s more")
    script = f"blixard plan --rehearse {shlex.quote(system + MANIFEST)} 2>&1 && echo 0 || echo $?"
    output, _, status = host.read("rehearse the update", script).rstrip().rpartition("\n")
    # The plan has been shown already.
    _, heading, results = output.partition("\nRehearsing ")
    print(printable(f"{heading}{results}".strip() or output.strip()), flush=True)
    if status == FAILED:
        raise Failure("the update has failed its rehearsal; no host was switched, and no VM was changed",
                      "fix the VM; `blixard vm try VM --runner PATH` opens a shell in a copy with its new runner")
    if status == PASSED:
        return
    print("warning: the update was not rehearsed for every VM", flush=True)
    if not is_dry_run and sys.stdin.isatty():
        print("Deploy anyway? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise Failure("cancelled; no host was switched", "remove the cause above, or deploy without --rehearse")
