"""`deploy --vm`: changes some VMs without evaluating the others, and without a switch.

Every host that could run a VM has its new runner before any host declares the change. Each step can be repeated, so the
next deployment completes one that was killed.
"""

import argparse
import json
import shlex
import sys

import declared
from amendment import FULL_DEPLOYMENT, amend, runners_of
from changes import planned_instances, record_revision, show_changes
from declared import MANIFEST, declared_path, read_json
from evaluation import Flake, build_parts, without_contexts
from facts import Table
from lock import Locks
from outcome import current_hash, errors_of, find_member, has_quorum, manifest_hash, report
from preview import ask_about_unused_directories, show_plan, show_unused_directories, warn_of_unlisted
from rehearsal import rehearse
from remote import COPY_HINT, Failure, Host, printable

SUMMARIES = "/etc/blixard/summaries.json"
BOOT_DEFAULT = "/nix/var/nix/profiles/system"


def deploy_vms(hosts: list[Host], flake: Flake, locks: Locks, arguments: argparse.Namespace) -> None:
    names = list(dict.fromkeys(arguments.vm))
    member, status = find_member(hosts)
    if not has_quorum(status):
        raise Failure("the cluster has no quorum, or does not exist yet", f"see `blixard status`, or {FULL_DEPLOYMENT}")
    system_manifest, deployed = read_system(hosts)
    old = read_current(hosts, member)
    warn_of_unlisted(status, {host.name for host in hosts} | set(arguments.skip))

    new, built = evaluate_and_build(flake, names, old, deployed)
    amended = {name: vm for name, vm in new["vms"].items() if vm != system_manifest["vms"].get(name)}
    changed = {name: new["vms"][name] for name in names}
    manifests = {}
    for host in hosts:
        require_earlier_runners(host, {name: vm for name, vm in amended.items() if name not in names})
        manifests[host] = stage(host, new, amended | changed, built, is_dry_run=arguments.dry_run)

    # Only a host with the new runners can tell whether a guest must restart.
    planner = max([member, *hosts], key=lambda host: len(runnable(host, changed)))
    require_valid(planner, manifests[planner])
    show_plan(planner, manifests[planner], status)
    show_changes(hosts, planned_instances(planner, manifests[planner], status), changed, flake.revision)
    unused = show_unused_directories(manifests, names)
    print("Other VMs and the hosts stay as they are, even if they share a changed module.", flush=True)
    if arguments.rehearse:
        rehearse(planner, manifests[planner], is_dry_run=arguments.dry_run, vms=names)
    if arguments.dry_run:
        return

    ask_about_unused_directories(unused)
    record_revision(hosts, status, new["vms"], names, flake.revision)
    for host in hosts:
        locks.check(host)
        declared.declare(host, manifests[host])
    report(sorted(hosts, key=lambda host: host != member), errors_of(status), arguments.timeout, names)


def read_system(hosts: list[Host]) -> tuple[Table, Table]:
    """Returns the manifest and the summaries in the hosts' systems, which must be the same now and after a reboot."""
    found = []
    for host in hosts:
        manifest = read_json(host, MANIFEST)
        summaries = read_json(host, SUMMARIES)
        if manifest is None or summaries is None:
            raise Failure(f"{host.name}: its system is from an older Blixard, or has no manifest from lib.mkManifest",
                          FULL_DEPLOYMENT)
        if read_json(host, BOOT_DEFAULT + MANIFEST) not in (None, manifest):
            raise Failure(f"{host.name}: its boot default declares other VMs, so a reboot would undo the change",
                          f"reboot it, or {FULL_DEPLOYMENT}")
        found.append((manifest, summaries))
        if found[-1] != found[0]:
            raise Failure(f"the systems of {hosts[0].name} and {host.name} declare different VMs", FULL_DEPLOYMENT)
    return found[0]


def read_current(hosts: list[Host], member: Host) -> Table:
    """Returns the cluster's current manifest from a host that has it. After an interrupted deployment, only some do."""
    wanted = current_hash(member)
    for host in hosts:
        for path in dict.fromkeys([declared_path(host), MANIFEST]):
            if wanted and manifest_hash(host, path) == wanted and (manifest := read_json(host, path)):
                return manifest
    raise Failure("the cluster runs a manifest that none of these hosts has, so --vm could change other VMs too",
                  f"see `blixard manifest ls`; to return to the flake, {FULL_DEPLOYMENT}")


def evaluate_and_build(flake: Flake, names: list[str], old: Table, deployed: Table) -> tuple[Table, list[str]]:
    """Returns the amended manifest, and the runners that were built for it."""
    encoded = flake.evaluate_vms(names)
    if encoded is None:
        raise Failure("--vm requires a flake whose hosts get their manifestFile from lib.mkManifest", FULL_DEPLOYMENT)
    source = without_contexts(encoded)
    new = amend(old, deployed, source, names)

    for name in names:
        for warning in source["parts"][name]["warnings"]:
            print(printable(f"warning: {warning.rstrip()}"), file=sys.stderr, flush=True)
    return new, build_parts(flake, encoded["parts"])


def runnable(host: Host, vms: Table) -> Table:
    """Returns those of the VMs that could run on the host."""
    return {name: vm for name, vm in vms.items() if not host.is_witness and vm.get("host") in (None, host.name)}


def require_earlier_runners(host: Host, vms: Table) -> None:
    """Fails if the host lacks a runner of these amended VMs, because an earlier deployment has skipped it."""
    for name, vm in runnable(host, vms).items():
        if host.read("look for runners", f"nix-store --check-validity --print-invalid {shlex.join(vm['runners'])}").strip():
            raise Failure(f"{host.name}: it has missed an earlier change of {name}; no host was changed",
                          f"add `--vm {name}`, or {FULL_DEPLOYMENT}")


def stage(host: Host, manifest: Table, vms: Table, built: list[str], *, is_dry_run: bool) -> str:
    """Gives the host the manifest, and the built runners that it needs for these VMs. Returns the manifest's path."""
    path = declared.store_manifest(host, manifest)
    runners = runners_of(runnable(host, vms))
    # A dry run has no lock, so it leaves the GC roots to the running deployment.
    if not is_dry_run:
        declared.keep(host, [path, *runners])
        # Only now has the manifest a root, so a garbage collection on the host may have deleted it.
        declared.store_manifest(host, manifest)

    if copied := [runner for runner in runners if runner in built]:
        host.say("copying the runners")
        uncopied = Failure(f"{host.name}: cannot copy the runners; no host was changed", COPY_HINT)
        host.receive(copied, uncopied)
    return path


def require_valid(host: Host, manifest: str) -> None:
    """Fails if the agent refuses the manifest, which the build of a full deployment would have checked."""
    output = host.read("plan the change", f"blixard plan --json {shlex.quote(manifest)} 2>&1 || true")
    plan: Table = json.loads(output) if output.startswith("{") else {}
    if "changes" not in plan:
        cause = plan.get("message", output.strip())
        raise Failure(f"{host.name}: cannot plan the change: {cause}", "fix that, and deploy again; no host was changed")
