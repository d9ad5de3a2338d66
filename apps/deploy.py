"""Builds all hosts in site.nix, gives them the cluster secret, and switches them one at a time.

A new system becomes a host's boot default only once the host admits a new SSH login with it. Otherwise the host reboots into
its previous system.
"""

import argparse
import base64
import json
import secrets
import sys
import time
from collections.abc import Callable
from pathlib import Path

from facts import Table, is_of_another_machine
from remote import Failure, Host, Unreachable, nix, read_hosts, run_app

# The code and the subject of each.
Errors = set[tuple[str, str]]
# As in hosts/agent.nix.
SECRET = "/var/lib/secrets/blixard"
UNIT = "blixard-deploy.service"
RESULT = "/run/blixard-deploy.result"
LOG = "/run/blixard-deploy.log"
HEARTBEAT = "/run/blixard-deploy.heartbeat"
POLL_SECONDS = 1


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
    for host in hosts:
        prepare(host, arguments.timeout)
    share_secret(hosts, may_create=not arguments.skip)
    known = errors_of(read_status(hosts[0]))
    unbuilt = Failure("cannot build the hosts; none was switched", "fix the error above")
    (built,) = json.loads(nix(unbuilt, "build", ".#hosts", "--json", "--no-link"))
    systems = {host: str(Path(built["outputs"]["out"], host.name).readlink()) for host in hosts}
    # A host needs the new runners as soon as the first one has switched.
    for host, system in systems.items():
        host.say("copying its system")
        uncopied = Failure(f"{host.name}: cannot copy its system; no host was switched", "check its free disk space")
        nix(uncopied, "copy", "--substitute-on-destination", "--to", f"ssh://root@{host.bracketed}", system)
    for host, system in systems.items():
        if not arguments.boot:
            # Its own agent may still be down from a failed deployment.
            was_member = any(has_members(read_status(other), [host]) for other in hosts)
            switch(host, system, arguments.timeout)
            if was_member and not has_quorum(wait_for_status(host, has_quorum, arguments.timeout)):
                raise Failure(f"{host.name}: its agent has not rejoined the cluster, and its boot default is unchanged",
                              "see `journalctl -u blixard` there; deploy a fix, or reboot it into its previous system")
        host.run("make the system its boot default",
                 f"nix-env --profile /nix/var/nix/profiles/system --set {system}; {system}/bin/switch-to-configuration boot")
    if arguments.boot:
        print("Reboot the hosts. In a running cluster, `blixard rollout reboot` does that one host at a time.")
    else:
        report(hosts, known, arguments.timeout)


def prepare(host: Host, timeout: int) -> None:
    """Cancels the reboot of an interrupted deployment, and checks that the host is the one that was surveyed."""
    if host.run("look for an earlier switch", f"systemctl is-active {UNIT} || true").split()[-1:] == ["active"]:
        host.say("waiting for an earlier switch")
        confirm(host, timeout)
    path = Path(f"facts-{host.name}.json")
    if is_of_another_machine(path, host.address, host.run("read its interfaces", "ip link")):
        raise Failure(f"{host.name}: {path} does not describe the machine at {host.address}; no host was switched",
                      f"correct site.nix, or delete that file and hardware-{host.name}.nix, and run `nix run .#survey`")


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
    host.say(f"switching; the output is in {LOG} there")
    # networkd applies its configuration shortly after the switch.
    activation = f"sleep 1; {system}/bin/switch-to-configuration test > {LOG} 2>&1; code=$?; sleep 2; echo $code > {RESULT}"
    watchdog = (f"idle=0; while [ $idle -lt {timeout} ]; do sleep 1; idle=$((idle + 1)); "
                f"! rm {HEARTBEAT} 2> /dev/null || idle=0; done; systemctl reboot")
    try:
        host.run("start the switch", f"""
            rm -f {RESULT}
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
    """Waits for the exit status of a switch, and cancels the reboot."""
    script = f"""
        if ! systemctl is-active --quiet {UNIT}; then echo rebooted
        elif [ -s {RESULT} ]; then systemctl stop {UNIT}; cat {RESULT}; rm {RESULT}
        else touch {HEARTBEAT}; echo running
        fi"""
    reached_at = noted_at = time.monotonic()
    while time.monotonic() - reached_at < timeout:
        time.sleep(POLL_SECONDS)
        try:
            result = host.run("confirm the switch", script).split()[-1]
        except Unreachable:
            continue
        if result == "rebooted":
            break
        if result != "running":
            return result
        reached_at = time.monotonic()
        if reached_at - noted_at > timeout:
            noted_at = reached_at
            host.say(f"still switching; see {LOG} there. After Ctrl-C, it reboots into its previous system")
    raise Failure(f"{host.name}: cannot log in after the switch, so the host returns to its previous system with a reboot",
                  f"check sshKey in site.nix, and the network in facts-{host.name}.json")


def report(hosts: list[Host], known: Errors, timeout: int) -> None:
    """Waits for the cluster, and prints its status and its services. Fails if it has other errors than the known ones."""
    print("waiting for the cluster", flush=True)
    status = wait_for_status(hosts[0], lambda seen: is_ready(seen, hosts, known), timeout)
    print("\n" + hosts[0].run("read the status", "blixard status 2>&1 || true"))
    for service in status.get("services", []):
        for port in service["ports"]:
            for address in [port["address"]] if port["address"] else [host.bracketed for host in hosts]:
                print(f"{service['vm']}: {endpoint(address, port)}")
    sys.stdout.flush()
    if not is_ready(status, hosts, known):
        raise Failure("all hosts have switched, but the cluster is not healthy yet", "follow the hints in its status")


def wait_for_status(host: Host, condition: Callable[[Table], bool], timeout: int) -> Table:
    """Returns the first status that meets the condition, or the last one before the timeout."""
    deadline = time.monotonic() + timeout
    while not condition(status := read_status(host)) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
    return status


def read_status(host: Host) -> Table:
    _, brace, rest = host.run("read the status", "blixard status --json || true").partition("{")
    status: Table = json.loads(brace + rest or "{}")
    return status


def has_quorum(status: Table) -> bool:
    return bool((status.get("cluster") or {}).get("quorum"))


def has_members(status: Table, hosts: list[Host]) -> bool:
    return has_quorum(status) and {node["name"] for node in status["nodes"]} >= {host.name for host in hosts}


def errors_of(status: Table) -> Errors:
    problems = status.get("problemDetails", [])
    return {(each["code"], json.dumps(each["subject"])) for each in problems if each["severity"] == "error"}


def is_ready(status: Table, hosts: list[Host], known: Errors) -> bool:
    return (
        has_members(status, hosts)
        and errors_of(status) <= known
        and all(vm["state"] not in ("pending", "starting") for vm in status["vms"]))


def endpoint(address: str, port: Table) -> str:
    scheme = {("tcp", 80): "http", ("tcp", 443): "https"}.get((port["protocol"], port["guestPort"]))
    if not scheme:
        return f"{address}:{port['port']}/{port['protocol']}"
    return f"{scheme}://{address}/" if port["port"] == port["guestPort"] else f"{scheme}://{address}:{port['port']}/"


if __name__ == "__main__":
    run_app(main)
