"""Builds all hosts in site.nix, gives them the cluster secret, and switches them one at a time.

A new system becomes a host's boot default only once the host admits a new SSH login with it. Otherwise the host reboots into
its previous system.
"""

import argparse
import base64
import contextlib
import fcntl
import json
import os
import re
import secrets
import time
from pathlib import Path

from facts import is_of_another_machine
from outcome import POLL_SECONDS, errors_of, has_members, has_quorum, read_status, report, wait_for_status
from remote import Failure, Host, Unreachable, nix, read_hosts, run_app

# As in hosts/agent.nix.
SECRET = "/var/lib/secrets/blixard"
UNIT = "blixard-deploy.service"
RESULT = "/run/blixard-deploy.result"
LOG = "/run/blixard-deploy.log"
HEARTBEAT = "/run/blixard-deploy.heartbeat"
GIVEN_UP = "/run/blixard-deploy.given-up"


def main() -> None:
    parser = argparse.ArgumentParser(prog="deploy", description=__doc__)
    parser.add_argument("--boot", action="store_true", help="install the systems for the next boot, without a switch")
    parser.add_argument("--timeout", type=int, default=300, metavar="SECONDS",
                        help="how long to wait for a login after a switch, and for a healthy cluster (default: 300)")
    parser.add_argument("--skip", action="append", default=[], metavar="HOST", help="leave out a host that is down")
    arguments = parser.parse_args()
    if arguments.timeout < 1:
        parser.error("--timeout must be positive")
    listed = read_hosts()
    hosts = [host for host in listed if host.name not in arguments.skip]
    if not hosts or len(hosts) + len(set(arguments.skip)) != len(listed):
        parser.error("--skip must name hosts in site.nix, but not all")
    lock_flake()
    for host in hosts:
        # The next step reports an unreachable host, which must not cause the reboot of another.
        with contextlib.suppress(Unreachable):
            cancel_reboot(host, arguments.timeout)
    for host in hosts:
        check_survey(host)
    share_secret(hosts, may_create=not arguments.skip)
    status = read_status(hosts[0])
    for name in sorted({node["name"] for node in status.get("nodes", [])} - {host.name for host in listed}):
        print(f"warning: {name} is not in site.nix, but stays a member until you run `blixard node remove {name}`")
    unbuilt = Failure("cannot build the hosts; none was switched", "fix the error above")
    (built,) = json.loads(nix(unbuilt, "build", ".#hosts", "--json", "--no-link"))
    systems = {host: str(Path(built["outputs"]["out"], host.name).readlink()) for host in hosts}
    # A host needs the new runners as soon as the first one has switched.
    for host, system in systems.items():
        host.say("copying its system")
        uncopied = Failure(f"{host.name}: cannot copy its system; no host was switched", "check its free disk space")
        nix(uncopied, "copy", "--substitute-on-destination", "--to", f"ssh://root@{host.bracketed}", system)
    install(systems, is_for_next_boot=arguments.boot, timeout=arguments.timeout)
    if arguments.boot:
        print("Reboot the hosts. In a running cluster, `blixard rollout reboot` does that one host at a time.")
    else:
        report(hosts, errors_of(status), arguments.timeout)


def install(systems: dict[Host, str], *, is_for_next_boot: bool, timeout: int) -> None:
    """Installs the systems in order, and stops at the first failure."""
    hosts = list(systems)
    for host, system in systems.items():
        if not is_for_next_boot:
            # It may have had another name, or its own agent may still be down from a failed deployment.
            was_member = has_quorum(read_status(host)) or any(has_members(read_status(other), [host]) for other in hosts)
            switch(host, system, timeout)
            if was_member and not has_quorum(wait_for_status(host, has_quorum, timeout)):
                raise agent_failure(host, "has not rejoined the cluster, and its boot default is unchanged")
            # The first host has run the new agent the longest.
            for switched in dict.fromkeys([hosts[0], host]):
                if not is_active(switched, "blixard.service"):
                    raise agent_failure(switched, f"is not running, so the boot default of {host.name} is unchanged")
        host.run("make the system its boot default",
                 f"nix-env --profile /nix/var/nix/profiles/system --set {system}; {system}/bin/switch-to-configuration boot")


def lock_flake() -> None:
    """Excludes other deployments from this directory until the process exits."""
    try:
        fcntl.flock(os.open(".", os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise Failure("another deployment of this flake is running", "wait for it to finish") from None


def is_active(host: Host, unit: str) -> bool:
    state = host.run(f"read the state of {unit}", f"systemctl is-active {unit} || true")
    return state.split()[-1:] in (["active"], ["reloading"])


def agent_failure(host: Host, what: str) -> Failure:
    status = host.run("read the status", "blixard status 2>&1 || true").strip()
    return Failure(f"{host.name}: its agent {what}. Its status is:\n{status}",
                   "see `journalctl -u blixard` there; deploy a fix, or boot its previous system")


def cancel_reboot(host: Host, timeout: int) -> None:
    """Confirms the switch of an interrupted deployment."""
    if is_active(host, UNIT):
        host.say("waiting for an earlier switch; it reboots if this command ends meanwhile")
        confirm(host, timeout)


def check_survey(host: Host) -> None:
    """Fails if the host is not the one that was surveyed, or has been reinstalled since."""
    path = Path(f"facts-{host.name}.json")
    if is_of_another_machine(path, host.address, host.run("read its interfaces", "ip link")):
        raise Failure(f"{host.name}: {path} does not describe the machine at {host.address}; no host was switched",
                      f"correct site.nix, or delete that file and hardware-{host.name}.nix, and run `nix run .#survey`")
    hardware = Path(f"hardware-{host.name}.nix")
    text = hardware.read_text(errors="replace") if hardware.exists() else ""
    named = set(re.findall(r'^[^#\n]*"/dev/disk/by-uuid/([\w-]+)"', text, re.MULTILINE))
    if named and (missing := named - set(host.run("list its disks", "ls /dev/disk/by-uuid || true").split())):
        raise Failure(f"{host.name}: it lacks the disk {min(missing)} in {hardware}; no host was switched",
                      f"remove that disk from the file; after a reinstallation, delete it and {path}, and survey again")


def share_secret(hosts: list[Host], may_create: bool) -> None:
    """Gives the cluster secret to the hosts that lack one. It never reaches the workstation's disk."""
    found = {host: host.run("read its cluster secret", f"echo; [ ! -e {SECRET} ] || base64 -w 0 {SECRET}") for host in hosts}
    # A login script may have printed something first.
    owners = {host: encoded for host, output in found.items() if (encoded := output.rpartition("\n")[2])}
    if len({base64.b64decode(encoded).strip() for encoded in owners.values()}) > 1:
        names = ", ".join(host.name for host in owners)
        raise Failure(f"the cluster secrets of {names} are not all the same; no host was switched",
                      f"compare `sha256sum {SECRET}`, and remove that file where it is wrong")
    if not owners and not may_create:
        raise Failure("none of these hosts has the cluster secret, but a skipped one may", "deploy without --skip")
    if not owners and any(has_quorum(read_status(host)) for host in hosts):
        raise Failure(f"the cluster is running, but no host has its secret in {SECRET}", "copy the current secret there")
    secret = next(iter(owners.values()), base64.b64encode(secrets.token_hex(32).encode()).decode())
    for host in hosts:
        if host not in owners:
            host.say("installing the cluster secret")
            host.run("install the cluster secret", f"""
                umask 077; mkdir -p {Path(SECRET).parent}
                echo {secret} | base64 -d > {SECRET}.new; sync {SECRET}.new
                [ -s {SECRET} ] || rm -f {SECRET}
                ln {SECRET}.new {SECRET}; rm {SECRET}.new""")


def switch(host: Host, system: str, timeout: int) -> None:
    """Activates a system in a unit on the host, which outlasts the connection, and reboots the host once logins cease."""
    host.say(f"switching, with the output in {LOG} there; it reboots if this command ends meanwhile")
    # networkd applies its configuration shortly after the switch.
    activation = f"sleep 1; {system}/bin/switch-to-configuration test > {LOG} 2>&1; code=$?; sleep 2; echo $code > {RESULT}"
    watchdog = (f"idle=0; while [ $idle -lt {timeout} ]; do sleep 1; idle=$((idle + 1)); "
                f"! rm {HEARTBEAT} 2> /dev/null || idle=0; done; touch {GIVEN_UP}; systemctl reboot")
    try:
        host.run("start the switch", f"""
            rm -f {RESULT} {GIVEN_UP}
            systemd-run --quiet --collect --unit {UNIT} -E PATH -E LOCALE_ARCHIVE /bin/sh -c '({activation}) & {watchdog}'
        """)
        result = confirm(host, timeout)
    except KeyboardInterrupt:
        host.say(f"it reboots into its previous system in {timeout} s, unless you deploy again")
        raise
    if result != "0":
        log = host.run("read the log of the switch", f"tail -n 30 {LOG}").strip()
        raise Failure(f"{host.name}: the switch has failed, and its boot default is unchanged:\n{log}",
                      "fix that, and deploy again; if NixOS demands a reboot, run `nix run .#deploy -- --boot`")


def confirm(host: Host, timeout: int) -> str:
    """Waits for the exit status of a switch, and cancels the reboot. The script can be repeated if its output is lost."""
    script = f"""
        if [ -e {GIVEN_UP} ]; then echo rebooted
        elif [ -s {RESULT} ]; then systemctl stop {UNIT} || ! systemctl is-active --quiet {UNIT}; cat {RESULT}
        elif systemctl is-active --quiet {UNIT}; then touch {HEARTBEAT}; echo running
        else echo rebooted
        fi"""
    reached_at = noted_at = time.monotonic()
    while time.monotonic() - reached_at < timeout:
        time.sleep(POLL_SECONDS)
        try:
            result = host.run("confirm the switch", script).split()[-1]
        except Unreachable:
            continue
        if result == "rebooted":
            raise Failure(f"{host.name}: it has returned to its previous system with a reboot during the switch",
                          "see `journalctl --boot -1` there, and deploy again")
        if result != "running":
            return result
        reached_at = time.monotonic()
        if reached_at - noted_at > timeout:
            noted_at = reached_at
            host.say(f"still switching; see {LOG} there. After Ctrl-C, it reboots into its previous system")
    raise Failure(f"{host.name}: cannot log in after the switch, so the host returns to its previous system with a reboot",
                  f"check sshKey in site.nix, and the network in facts-{host.name}.json")


if __name__ == "__main__":
    run_app(main)
