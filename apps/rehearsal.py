"""Boots the new systems of the VMs as test copies, before any host is changed."""

import shlex
from collections.abc import Sequence

from preview import ask
from remote import Failure, Host, printable

# The exit statuses of `blixard plan --rehearse`. Any other is an error, after which nothing is known about the update.
PASSED = "0"
NOT_REHEARSED = "3"
FAILED = "4"
STATUS_MARK = "@@blixard-status@@"
# The first line after the plan.
HEADINGS = ("Rehearsing ", "Nothing to rehearse")


def rehearse(host: Host, manifest: str, *, is_dry_run: bool, vms: Sequence[str] = ()) -> None:
    """Prints the results. Fails after an error or a failed VM, or if the user does not want to continue without a result."""
    host.say("rehearsing the changed VMs; each boots twice")
    status = show_rehearsal(host, manifest, vms)
    if status == FAILED:
        raise Failure("the update has failed its rehearsal; no host was switched, and no VM was changed",
                      "fix the VM; `blixard vm try VM --runner PATH` opens a shell in a copy with its new runner")
    if status == PASSED:
        return
    if status != NOT_REHEARSED:
        raise Failure(f"the rehearsal has exited with status {status}; no host was switched, and no VM was changed",
                      "remove the cause above, or deploy without --rehearse")

    print("warning: the update was not rehearsed for every VM", flush=True)
    if not is_dry_run:
        ask("Deploy anyway?", "remove the cause above, or deploy without --rehearse")


def show_rehearsal(host: Host, manifest: str, vms: Sequence[str] = ()) -> str:
    """Prints the progress and the results as they arrive. Returns the exit status."""
    arguments = shlex.join([manifest, *(f"--vm={name}" for name in vms)])
    script = f"blixard plan --rehearse {arguments} && echo {STATUS_MARK}0 || echo {STATUS_MARK}$?"
    # The plan has been shown already, so its lines matter only if no rehearsal follows.
    plan: list[str] | None = []
    status = ""
    for line in host.stream("rehearse the update", script):
        if line.startswith(STATUS_MARK):
            status = line.removeprefix(STATUS_MARK)
        elif plan is None or line.startswith(HEADINGS):
            plan = None
            print(printable(line), flush=True)
        else:
            plan.append(line)

    if plan:
        print(printable("\n".join(plan).strip()), flush=True)
    return status
