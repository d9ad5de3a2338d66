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
from pathlib import Path
from typing import Any

from remote import Failure, Host, Unreachable, nix, read_hosts, run_app

# As in hosts/agent.nix.
SECRET = "/var/lib/secrets/blixard"
UNIT = "blixard-deploy.service"
RESULT = "/run/blixard-deploy.result"
LOG = "/run/blixard-deploy.log"
POLL_SECONDS = 1


def main() -> None:
    parser = argparse.ArgumentParser(prog="deploy", description=__doc__)
    parser.add_argument("--boot", action="store_true", help="install the systems for the next boot, without a switch")
    parser.add_argument("--timeout", type=int, default=300, metavar="SECONDS",
                        help="how long to wait for a login after a switch, and for a healthy cluster (default: 300)")
    arguments = parser.parse_args()
    if arguments.timeout < 1:
        parser.error("--timeout must be positive")
    hosts = read_hosts()
    share_secret(hosts)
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
            switch(host, system, arguments.timeout)
        host.run("make the system its boot default",
                 f"nix-env --profile /nix/var/nix/profiles/system --set {system}; {system}/bin/switch-to-configuration boot")
    if arguments.boot:
        print("Reboot the hosts. In a running cluster, `blixard rollout reboot` does that one host at a time.")
    else:
        report(hosts, arguments.timeout)


def share_secret(hosts: list[Host]) -> None:
    """Gives the cluster secret to the hosts that lack one. It never reaches the workstation's disk."""
    found = {host: host.run("read its cluster secret", f"echo; [ ! -e {SECRET} ] || base64 -w 0 {SECRET}") for host in hosts}
    # A login script may have printed something first.
    owners = {host: encoded for host, output in found.items() if (encoded := output.rpartition("\n")[2])}
    if len({base64.b64decode(encoded).strip() for encoded in owners.values()}) > 1:
        names = ", ".join(host.name for host in owners)
        raise Failure(f"the cluster secrets of {names} are not all the same; no host was switched",
                      f"compare `sha256sum {SECRET}`, and remove that file where it is wrong")
    secret = next(iter(owners.values()), base64.b64encode(secrets.token_hex(32).encode()).decode())
    for host in hosts:
        if host not in owners:
            host.say("installing the cluster secret")
            host.run("install the cluster secret", f"""
                umask 077; mkdir -p {Path(SECRET).parent}
                echo {secret} | base64 -d > {SECRET}.new; sync {SECRET}.new
                ln {SECRET}.new {SECRET}; rm {SECRET}.new""")


def switch(host: Host, system: str, timeout: int) -> None:
    """Activates a system in a unit on the host, which outlasts the connection, and reboots the host unless it is stopped."""
    host.say("switching")
    # networkd applies its configuration shortly after the switch.
    activation = (f"{system}/bin/switch-to-configuration test > {LOG} 2>&1; result=$?; sleep 2; echo $result > {RESULT}; "
                  f"sleep {timeout}; systemctl reboot")
    try:
        host.run("start the switch", f"""
            [ ! -s {RESULT} ] || systemctl stop {UNIT} || true
            rm -f {RESULT}
            systemd-run --quiet --collect --unit {UNIT} -E PATH -E LOCALE_ARCHIVE /bin/sh -c 'sleep 1; {activation}'""")
        result = confirm(host, timeout)
    except KeyboardInterrupt:
        host.say(f"it reboots into its previous system in {timeout} s, unless you run `systemctl stop {UNIT}` there")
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
        else echo running
        fi"""
    reached_at = time.monotonic()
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
    raise Failure(f"{host.name}: cannot log in after the switch, so the host returns to its previous system with a reboot",
                  f"check sshKey in site.nix, and the network in facts-{host.name}.json")


def report(hosts: list[Host], timeout: int) -> None:
    """Waits for the cluster, and prints its status and its services. Fails unless it is healthy."""
    print("waiting for the cluster", flush=True)
    deadline = time.monotonic() + timeout
    while not is_ready(status := read_status(hosts[0]), hosts) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
    print("\n" + hosts[0].run("read the status", "blixard status 2>&1 || true"))
    for service in status.get("services", []):
        for port in service["ports"]:
            for address in [port["address"]] if port["address"] else [host.bracketed for host in hosts]:
                print(f"{service['vm']}: {endpoint(address, port)}")
    sys.stdout.flush()
    if not is_ready(status, hosts):
        raise Failure("all hosts have switched, but the cluster is not healthy yet", "follow the hints in its status")


def read_status(host: Host) -> dict[str, Any]:
    _, brace, rest = host.run("read the status", "blixard status --json || true").partition("{")
    status: dict[str, Any] = json.loads(brace + rest or "{}")
    return status


def is_ready(status: dict[str, Any], hosts: list[Host]) -> bool:
    return bool(
        status.get("healthy")
        and {node["name"] for node in status["nodes"]} >= {host.name for host in hosts}
        and all(vm["state"] not in ("pending", "starting") for vm in status["vms"]))


def endpoint(address: str, port: dict[str, Any]) -> str:
    scheme = {("tcp", 80): "http", ("tcp", 443): "https"}.get((port["protocol"], port["guestPort"]))
    if not scheme:
        return f"{address}:{port['port']}/{port['protocol']}"
    return f"{scheme}://{address}/" if port["port"] == port["guestPort"] else f"{scheme}://{address}:{port['port']}/"


if __name__ == "__main__":
    run_app(main)
