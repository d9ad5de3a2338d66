"""Builds all hosts in site.nix, gives them the cluster secret, and switches them one at a time.

No host is switched if one would lose something that it needs to boot or to be reached.
A new system becomes a host's boot default only once the host admits a new SSH login with it. Otherwise the host reboots into
its previous system.
With --vm, it changes only that VM, and switches no host.
No VM is changed or removed if this Git checkout lacks the commit from which it was deployed.
"""

import argparse
import base64
import contextlib
import re
import secrets
import shlex
from pathlib import Path

import declared
from agent_json import Status
from changes import changed_entries, planned_instances, show_changes
from checkout import COMMIT_ID
from copying import copy_to_hosts
from evaluation import Flake, build_systems
from facts import is_of_another_machine
from history import read_current, read_history, record_author
from lock import Locks
from noted_releases import note_releases, recall_releases
from outcome import errors_of, find_member, has_members, has_quorum, read_status, report, wait_for_status
from overwrites import ask_about_uncommitted, refuse_overwrites, replaced_releases, show_uncommitted
from preview import (
    ask_about_removals,
    ask_about_unused_directories,
    record_losses,
    refuse_losses,
    show_losses,
    show_plan,
    show_unused_directories,
    warn_of_unlisted,
)
from rehearsal import rehearse
from remote import Failure, Host, Unreachable, read_hosts, run_app, script_file, shared_connections
from rollbacks import ask_about_repeats, rolled_back, show_ended_rollbacks
from switch import cancel_reboot, switch
from vm_deployment import deploy_vms

# As in hosts/agent.nix.
SECRET = "/var/lib/secrets/blixard"
FSTAB = "/etc/fstab"
GC_ROOT = "/nix/var/nix/gcroots/blixard-deploy"


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="deploy", description=__doc__)
    parser.add_argument("--vm", action="append", default=[], metavar="NAME",
                        help="evaluate and change only this VM, without a switch")
    parser.add_argument("--boot", action="store_true", help="install the systems for the next boot, without a switch")
    parser.add_argument("--timeout", type=int, default=300, metavar="SECONDS",
                        help="how long to wait for a login after a switch, and for a healthy cluster (default: 300)")
    parser.add_argument("--skip", action="append", default=[], metavar="HOST", help="leave out a host that is down")
    parser.add_argument("--dry-run", action="store_true", help="copy the systems, show what they would change, and stop")
    parser.add_argument("--rehearse", action="store_true",
                        help="first update each changed VM on an offline copy of its data, and stop if that fails")
    parser.add_argument("--accept-loss", action="append", default=[], metavar="HOST",
                        help="deploy although this host loses something that it may need to boot or to be reached")
    parser.add_argument("--overwrite", action="append", default=[], metavar="COMMIT",
                        help="change or remove the VMs that were deployed from this commit, although the checkout lacks it")
    return parser


def main() -> None:
    parser = argument_parser()
    arguments = parser.parse_args()
    if arguments.timeout < 1:
        parser.error("--timeout must be positive")
    if arguments.vm and (arguments.boot or arguments.accept_loss):
        parser.error("--vm installs no system, so --boot and --accept-loss do not apply")
    if not all(COMMIT_ID.fullmatch(commit) for commit in arguments.overwrite):
        parser.error("--overwrite requires a commit id of at least 7 digits")
    listed = read_hosts()
    hosts = [host for host in listed if host.name not in arguments.skip]
    if not hosts or len(hosts) + len(set(arguments.skip)) != len(listed):
        parser.error("--skip must name hosts in site.nix, but not all")
    if not set(arguments.accept_loss) <= {host.name for host in listed}:
        parser.error("--accept-loss must name hosts in site.nix")

    flake = Flake(listed)
    with shared_connections(hosts) as connected, contextlib.closing(Locks()) as locks:
        if not arguments.dry_run:
            take_over(connected, locks, arguments.timeout)
        if arguments.vm:
            deploy_vms(connected, flake, locks, arguments)
        else:
            deploy(connected, flake, locks, arguments)


def take_over(hosts: list[Host], locks: Locks, timeout: int) -> None:
    """Locks the hosts, and cancels the reboots that an interrupted deployment has left."""
    locks.lock_flake()
    unreachable = []
    for host in hosts:
        try:
            locks.acquire(host)
            cancel_reboot(host, timeout)
        except Unreachable as failure:
            # An unreachable host must not cause the reboot of another.
            unreachable.append(failure)
    if unreachable:
        raise unreachable[0]


def deploy(hosts: list[Host], flake: Flake, locks: Locks, arguments: argparse.Namespace) -> None:
    for host in hosts:
        check_survey(host)
    if not arguments.dry_run:
        share_secret(hosts, may_create=not arguments.skip)
    systems = build_systems(flake, hosts)
    copy_systems(systems, is_dry_run=arguments.dry_run)

    losses = {host: show_losses(host, system, is_for_next_boot=arguments.boot) for host, system in systems.items()}
    member, status = find_member(hosts)
    warn_of_unlisted(status, {host.name for host in hosts} | set(arguments.skip))
    manifests = {host: system + declared.MANIFEST for host, system in systems.items()}
    new = declared.read_manifest(member, manifests[member]) or {}
    history = read_history(member, status)
    current = read_current(hosts, history)
    recall_releases(hosts, history, current)
    changed = changed_entries(current, new)

    removed = show_plan(member, manifests[member], status)
    instances = planned_instances(member, manifests[member], status)
    show_changes(hosts, instances, changed, history, flake.checkout)
    repeated = show_ended_rollbacks(hosts, rolled_back(member, status, history, current), instances, changed)
    unused = show_unused_directories(manifests, status) if status.get("nodes") else []

    # Systems without a manifest change no VM.
    replaced = list(replaced_releases(history, current, new)) if new else []
    refuse_overwrites(replaced, flake.checkout, arguments.overwrite)
    authors = show_uncommitted(replaced, member.user)
    refuse_losses(losses, arguments.accept_loss)
    if arguments.rehearse:
        rehearse(member, manifests[member], is_dry_run=arguments.dry_run)
    if arguments.dry_run:
        return

    ask_about_removals(removed)
    ask_about_unused_directories(unused)
    ask_about_repeats(repeated)
    ask_about_uncommitted(authors)
    record_losses(losses)
    record_author(manifests, flake.checkout, vms=[])
    note_releases(hosts, history, current, new, flake.checkout)
    for host, manifest in manifests.items():
        declared.forget_superseded(host, manifest)

    install(members_first(systems, status), locks, is_for_next_boot=arguments.boot, timeout=arguments.timeout)
    if arguments.boot:
        if any(declared.declared_path(host, manifest) != manifest for host, manifest in manifests.items()):
            print("warning: the changes of --vm outlast the reboot, because the new systems declare the same VMs as before")
        print("Reboot the hosts. In a running cluster, `blixard rollout reboot` does that one host at a time.")
        print("If this upgrade skips a release of Blixard, reboot them all at once instead.")
        return

    # A failed switch returns to the previous system, so an amendment that both share is removed last. Every host offers its
    # manifest again, because an unchanged one causes no reload, and the return to an earlier one may wait for most hosts.
    for host in hosts:
        declared.undo(host)
    report(hosts, errors_of(status), arguments.timeout)


def copy_systems(systems: dict[Host, str], *, is_dry_run: bool) -> None:
    # A dry run has no lock, so it would replace the root of a running deployment.
    if not is_dry_run:
        for host, system in systems.items():
            host.run("add a GC root", f"mkdir -p {Path(GC_ROOT).parent}; ln -sfn {shlex.quote(system)} {GC_ROOT}")

    # A host needs the new runners as soon as the first one has switched.
    copy_to_hosts({host: [system] for host, system in systems.items()}, "its system", "no host was switched")


def members_first(systems: dict[Host, str], status: Status) -> dict[Host, str]:
    """New hosts that are a majority would bootstrap a second cluster while no member has its port open."""
    members = {node["name"] for node in status.get("nodes", [])}
    return {host: systems[host] for host in sorted(systems, key=lambda host: host.name not in members)}


def install(systems: dict[Host, str], locks: Locks, *, is_for_next_boot: bool, timeout: int) -> None:
    """Installs the systems in order, and stops at the first failure."""
    hosts = list(systems)
    for host, system in systems.items():
        if not is_for_next_boot:
            # It may have had another name, or its own agent may still be down from a failed deployment.
            was_member = has_quorum(read_status(host)) or any(has_members(read_status(other), [host]) for other in hosts)
            locks.check(host)
            switch(host, system, timeout)
            if was_member and not has_quorum(wait_for_status(host, has_quorum, timeout)):
                raise agent_failure(host, "has not rejoined the cluster, and its boot default is unchanged")
            # The first host has run the new agent the longest.
            for switched in dict.fromkeys([hosts[0], host]):
                if not is_active(switched, "blixard.service"):
                    raise agent_failure(switched, f"is not running, so the boot default of {host.name} is unchanged")
        locks.check(host)
        host.run("make the system its boot default", script_file("boot_default.sh", system, GC_ROOT))


def is_active(host: Host, unit: str) -> bool:
    state = host.run(f"read the state of {unit}", f"systemctl is-active {unit} || true")
    return state.split()[-1:] in (["active"], ["reloading"])


def agent_failure(host: Host, what: str) -> Failure:
    status = host.run("read the status", "blixard status 2>&1 || true").strip()
    return Failure(f"{host.name}: its agent {what}. Its status is:\n{status}",
                   "see `journalctl -u blixard` there; deploy a fix, or boot its previous system")


def check_survey(host: Host) -> None:
    """Fails if the host is not the one that was surveyed, or has been reinstalled since."""
    path = Path(f"facts-{host.name}.json")
    if is_of_another_machine(path, host.address, host.run("read its interfaces", "ip link")):
        raise Failure(f"{host.name}: {path} does not describe the machine at {host.address}; no host was switched",
                      f"correct site.nix, or delete that file and hardware-{host.name}.nix, and run `nix run .#survey`")
    hardware = Path(f"hardware-{host.name}.nix")
    text = hardware.read_text(errors="replace") if hardware.exists() else ""
    named = set(re.findall(r'^[^#\n]*"/dev/disk/by-uuid/([\w-]+)"', text, re.MULTILINE))
    # The disk of an optional mount may be unplugged.
    script = f"ls /dev/disk/by-uuid || true; grep -wE 'nofail|noauto|x-systemd.automount' {FSTAB} || true"
    if named and (missing := named - set(re.findall(r"[\w-]+", host.read("list its disks", script)))):
        raise Failure(f"{host.name}: it lacks the disk {min(missing)} in {hardware}; no host was switched",
                      f"remove that disk from the file; after a reinstallation, delete it and {path}, and survey again")


def share_secret(hosts: list[Host], may_create: bool) -> None:
    """Gives the cluster secret to the hosts that lack one. It never reaches the workstation's disk."""
    found = {host: host.run("read its cluster secret", f"echo; [ ! -e {SECRET} ] || base64 -w 0 {SECRET}") for host in hosts}
    # A login script may have printed something first.
    owners = {host: encoded for host, output in found.items() if (encoded := output.rpartition("\n")[2])}
    # Like the agent, this ignores only the line breaks at the end.
    if len({base64.b64decode(encoded).rstrip(b"\r\n") for encoded in owners.values()}) > 1:
        names = ", ".join(host.name for host in owners)
        raise Failure(f"the cluster secrets of {names} are not all the same; no host was switched",
                      f"compare `sha256sum {SECRET}`, and remove that file where it is wrong")
    if not owners and not may_create:
        raise Failure("none of these hosts has the cluster secret, but a skipped one may", "deploy without --skip")
    if not owners and any(has_quorum(read_status(host)) for host in hosts):
        raise Failure(f"the cluster is running, but no host has its secret in {SECRET}",
                      "copy the current secret there; a single host generates it in /var/lib/blixard/cluster-secret")
    secret = next(iter(owners.values()), base64.b64encode(secrets.token_hex(32).encode()).decode())
    for host in hosts:
        if host not in owners:
            host.say("installing the cluster secret")
            host.run("install the cluster secret", f"""
                umask 077; mkdir -p {Path(SECRET).parent}
                echo {shlex.quote(secret)} | base64 -d > {SECRET}.new; sync {SECRET}.new
                [ -s {SECRET} ] || rm -f {SECRET}
                ln {SECRET}.new {SECRET}; rm {SECRET}.new""")


if __name__ == "__main__":
    run_app(main)
