"""Switches a host under a timer that reboots it.

An open connection proves nothing about the new system. So only a new login postpones the reboot, and only a login that
begins after the end of the switch cancels it.
"""

import re
import shlex
import time

from outcome import POLL_SECONDS
from remote import Failure, Host, Unreachable, script_file

UNIT = "blixard-deploy.service"
STATE = "/run/blixard-deploy"
LOG = f"{STATE}.log"
MAX_LOGIN_PAUSE_SECONDS = 15
# The exit status of NixOS's switch if any unit of the host has failed, or awaits its restart.
UNITS_FAILED = "4"
# The agent starts these units for a VM or a task, and the cluster's status reports their failures.
GUEST_UNIT = re.compile(r"blixard-[a-z-]+@\S+")


def switch(host: Host, system: str, timeout: int) -> None:
    """Activates a system in a unit on the host, which outlasts the connection and emergency mode."""
    host.say(f"switching, with the output in {LOG} there; it reboots if this command ends meanwhile")
    try:
        host.run("start the switch", f"""
            if systemctl is-active --quiet {UNIT}; then echo "another switch is running" >&2; exit 1; fi
            rm -f {STATE}.result {STATE}.given-up
            printf %s {shlex.quote(script_file("rollback.sh", STATE, system, str(timeout)))} > {STATE}.sh
            systemd-run --quiet --collect --unit {UNIT} -E PATH -E LOCALE_ARCHIVE \\
                -p DefaultDependencies=no -p IgnoreOnIsolate=yes -p OOMPolicy=continue \\
                -p Conflicts=shutdown.target -p Before=shutdown.target /bin/sh {STATE}.sh""")
        result = confirm(host, timeout)
    except KeyboardInterrupt:
        host.say(f"it reboots into its previous system within {timeout} s, unless you deploy again")
        raise
    if result == "0":
        return
    log = host.read("read the log of the switch", f"cat {LOG}")
    if result != UNITS_FAILED or not only_guests_failed(log):
        tail = "\n".join(log.splitlines()[-30:])
        raise Failure(f"{host.name}: the switch has failed, and its boot default is unchanged:\n{tail}",
                      "fix that, and deploy again; if NixOS demands a reboot, run `nix run .#deploy -- --boot`")
    host.say("switched; the only failed units are those of VMs or tasks")


def only_guests_failed(log: str) -> bool:
    """Reads the log of a switch, because the exit status for failed units replaces that of any other failure."""
    others = r"^(Failed to run activate script|warning: user activation for .* failed|warning: failed to stat .* for user)"
    if re.search(others, log, re.MULTILINE):
        return False
    lists = re.findall(r"^warning: the following units failed: (.*)", log, re.MULTILINE)
    jobs = re.findall(r"^Failed to (?:start|stop|restart|reload) (\S+)", log, re.MULTILINE)
    units = " ".join(lists + jobs).replace(",", " ").split()
    return bool(units) and all(GUEST_UNIT.fullmatch(unit) for unit in units)


def cancel_reboot(host: Host, timeout: int) -> None:
    """Confirms the switch of an interrupted deployment, after the first login to the host."""
    if host.read("look for an earlier switch", f"systemctl is-active {UNIT} || true").strip() == "active":
        host.say("waiting for an earlier switch; it reboots if this command ends meanwhile")
        read_state(host, "postpone")
        confirm(host, timeout)


def confirm(host: Host, timeout: int) -> str:
    """Waits for the exit status of a switch, and cancels the reboot."""
    logged_in_at = time.monotonic()
    action = "poll"
    pause = POLL_SECONDS
    while time.monotonic() - logged_in_at < timeout:
        if action == "poll" and time.monotonic() - logged_in_at >= timeout / 2:
            host.say(f"still switching; see {LOG} there. After Ctrl-C, it reboots into its previous system")
            action = "postpone"
        if action != "poll":
            host.log_out()
        try:
            state = read_state(host, action)
        except Unreachable:
            action = "postpone" if action == "poll" else action
            time.sleep(min(pause, timeout / 10))
            pause = min(2 * pause, MAX_LOGIN_PAUSE_SECONDS)
            continue
        if action != "poll":
            logged_in_at = time.monotonic()
        if state == "running":
            action = "poll"
            time.sleep(min(POLL_SECONDS, timeout / 10))
        elif action == "confirm":
            return state
        else:
            action = "confirm"
    raise Failure(f"{host.name}: cannot log in after the switch, so the host returns to its previous system with a reboot",
                  f"check sshKey in site.nix, and the network in facts-{host.name}.json; "
                  "after the reboot, `journalctl --boot -1` there shows whether a mount has failed")


def read_state(host: Host, action: str) -> str:
    """Returns "running", or the exit status of the switch."""
    state = host.read("confirm the switch", script_file("confirm.sh", action, STATE, UNIT)).strip()
    if state == "rebooted":
        raise Failure(f"{host.name}: it has returned to its previous system with a reboot during the switch",
                      "see `journalctl --boot -1` there, and deploy again")
    if state == "emergency":
        raise Failure(f"{host.name}: it is in emergency mode, so it returns to its previous system with a reboot",
                      "after the reboot, look for a failed mount in `journalctl --boot -1` there")
    return state
