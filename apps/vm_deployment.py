"""`deploy --vm`: changes some VMs without evaluating the others, and without a switch.

Every host that could run a VM has its new runner before any host declares the change. Each step can be repeated, so the
next deployment completes one that was killed.
"""

import argparse
import json
import shlex
import sys

import declared
from agent_json import Plan
from amendment import FULL_DEPLOYMENT, NeedsFullDeployment, amend, runners_of
from changes import changed_entries, planned_instances, show_changes
from copying import copy_to_hosts
from declared import MANIFEST, read_json, read_manifest
from evaluation import Flake, build_parts, without_contexts
from history import History, Release, read_current, read_history, record_author
from lock import Locks
from manifest_json import DeployedSummaries, EvaluatedVms, Manifest, Part, Vms
from noted_releases import note_releases, recall_releases
from outcome import errors_of, find_member, has_quorum, report
from overwrites import ask_about_uncommitted, catch_up_hint, refuse_overwrites, replaced_releases, show_uncommitted
from preview import ask_about_unused_directories, show_plan, show_unused_directories, warn_of_unlisted
from rehearsal import rehearse
from remote import COPY_HINT, Failure, Host, printable
from rollbacks import ask_about_repeats, rolled_back, show_ended_rollbacks

SUMMARIES = "/etc/blixard/summaries.json"
BOOT_DEFAULT = "/nix/var/nix/profiles/system"


def deploy_vms(hosts: list[Host], flake: Flake, locks: Locks, arguments: argparse.Namespace) -> None:
    names = list(dict.fromkeys(arguments.vm))
    member, status = find_member(hosts)
    if not has_quorum(status):
        raise Failure("the cluster has no quorum, or does not exist yet", f"see `blixard status`, or {FULL_DEPLOYMENT}")
    history = read_history(member, status)
    warn_of_unlisted(status, {host.name for host in hosts} | set(arguments.skip))

    try:
        system_manifest, deployed = read_system(hosts)
        old = require_current(hosts, history)
        recall_releases(hosts, history, old)
        new, built = evaluate_and_build(flake, names, old, deployed)
    except NeedsFullDeployment as failure:
        # The difference may be a colleague's change, which a full deployment from this checkout would undo.
        if hint := catch_up_hint(history, flake.checkout):
            raise Failure(failure.message, f"{hint}. If this error remains, {failure.hint}") from None
        raise
    replaced = list(replaced_releases(history, old, new))
    refuse_overwrites(replaced, flake.checkout, arguments.overwrite)

    amended = {name: vm for name, vm in new["vms"].items() if vm != system_manifest["vms"].get(name)}
    named = {name: new["vms"][name] for name in names}
    manifests = {host: stage(host, new, amended | named, is_dry_run=arguments.dry_run) for host in hosts}
    copy_built_runners(hosts, amended | named, built)
    for host in hosts:
        copy_missed_runners(host, hosts, {name: vm for name, vm in amended.items() if name not in names}, history)

    # Only a host with the new runners can tell whether a guest must restart.
    planner = max([member, *hosts], key=lambda host: len(runnable(host, named)))
    require_valid(planner, manifests[planner])
    show_plan(planner, manifests[planner], status)
    changed = changed_entries(old, new)
    instances = planned_instances(planner, manifests[planner], status)
    show_changes(hosts, instances, changed, history, flake.checkout)
    repeated = show_ended_rollbacks(hosts, rolled_back(member, status, history, old), instances, changed)
    authors = show_uncommitted(replaced, member.user)
    unused = show_unused_directories(manifests, status, names)
    print("Other VMs and the hosts stay as they are, even if they share a changed module.", flush=True)
    if arguments.rehearse:
        rehearse(planner, manifests[planner], is_dry_run=arguments.dry_run, vms=names)
    if arguments.dry_run:
        return

    ask_about_unused_directories(unused)
    ask_about_repeats(repeated)
    ask_about_uncommitted(authors)
    record_author(manifests, flake.checkout, names)
    note_releases(hosts, history, old, new, flake.checkout)
    for host in hosts:
        locks.check(host)
        declared.declare(host, manifests[host])
    report(sorted(hosts, key=lambda host: host != member), errors_of(status), arguments.timeout, names)


def read_system(hosts: list[Host]) -> tuple[Manifest, DeployedSummaries]:
    """Returns the manifest and the summaries in the hosts' systems, which must be the same now and after a reboot."""
    found = []
    for host in hosts:
        manifest = read_manifest(host, MANIFEST)
        summaries: DeployedSummaries | None = read_json(host, SUMMARIES)
        if manifest is None or summaries is None:
            raise NeedsFullDeployment(
                f"{host.name}: its system is from an older Blixard, or has no manifest from lib.mkManifest")
        if read_manifest(host, BOOT_DEFAULT + MANIFEST) not in (None, manifest):
            raise Failure(f"{host.name}: its boot default declares other VMs, so a reboot would undo the change",
                          "finish the deployment that has left it: after --boot, reboot the host; after a failure, "
                          f"{FULL_DEPLOYMENT} from the same commit or a later one")
        found.append((manifest, summaries))
        if found[-1] != found[0]:
            raise NeedsFullDeployment(f"the systems of {hosts[0].name} and {host.name} declare different VMs")
    return found[0]


def require_current(hosts: list[Host], history: History) -> Manifest:
    if current := read_current(hosts, history):
        return current
    if not history.heads:
        raise NeedsFullDeployment("the cluster has no manifest yet")
    head = history.heads[-1]
    origin = Release.parse(head.get("release")).person or head["from"]
    raise Failure(f"the cluster runs a manifest from {origin} that none of these hosts has, so --vm could change other "
                  "VMs too",
                  "`blixard manifest ls` shows what it has changed; make the same changes in the flake, and only then "
                  f"{FULL_DEPLOYMENT}")


def evaluate_and_build(flake: Flake, names: list[str], old: Manifest,
                       deployed: DeployedSummaries) -> tuple[Manifest, list[str]]:
    """Returns the amended manifest, and the runners that were built for it."""
    encoded = flake.evaluate_vms(names)
    if encoded is None:
        raise Failure("--vm requires a flake whose hosts get their manifestFile from lib.mkManifest", FULL_DEPLOYMENT)
    source: EvaluatedVms[Part] = without_contexts(encoded)
    new = amend(old, deployed, source, names)

    for name in names:
        for warning in source["parts"][name]["warnings"]:
            print(printable(f"warning: {warning.rstrip()}"), file=sys.stderr, flush=True)
    return new, build_parts(flake, encoded["parts"])


def runnable(host: Host, vms: Vms) -> Vms:
    """Returns those of the VMs that could run on the host."""
    return {name: vm for name, vm in vms.items() if not host.is_witness and vm.get("host") in (None, host.name)}


def copy_built_runners(hosts: list[Host], vms: Vms, built: list[str]) -> None:
    """Gives each host the built runners that it needs for these VMs."""
    paths = {}
    for host in hosts:
        if runners := [runner for runner in runners_of(runnable(host, vms)) if runner in built]:
            paths[host] = runners
    copy_to_hosts(paths, "the runners", "no host was changed")


def copy_missed_runners(host: Host, hosts: list[Host], vms: Vms, history: History) -> None:
    """Gives the host the runners of these amended VMs, if an earlier deployment has skipped it.

    They come from another host, because this flake may declare other ones.
    """
    for name, vm in runnable(host, vms).items():
        if has_paths(host, vm["runners"]):
            continue
        source = next((other for other in hosts if other != host and has_paths(other, vm["runners"])), None)
        if source is None:
            author = history.declared.get(name, Release()).author
            host.say(f"warning: none of these hosts has the runner of {name}, so {author} must deploy that VM again")
            continue
        host.say(f"copying the runners of {name} from {source.name}")
        uncopied = Failure(f"{host.name}: cannot copy the runners of {name}; no host was changed", COPY_HINT)
        host.receive(vm["runners"], uncopied, source)


def has_paths(host: Host, paths: list[str]) -> bool:
    return not host.read("look for runners", f"nix-store --check-validity --print-invalid {shlex.join(paths)}").strip()


def stage(host: Host, manifest: Manifest, vms: Vms, *, is_dry_run: bool) -> str:
    """Gives the host the manifest, and GC roots for the runners that it needs for these VMs. Returns the manifest's path."""
    path = declared.store_manifest(host, manifest)
    runners = runners_of(runnable(host, vms))
    # A dry run has no lock, so it leaves the GC roots to the running deployment.
    if not is_dry_run:
        declared.keep(host, [path, *runners])
        # Only now has the manifest a root, so a garbage collection on the host may have deleted it.
        declared.store_manifest(host, manifest)
    return path


def require_valid(host: Host, manifest: str) -> None:
    """Fails if the agent refuses the manifest, which the build of a full deployment would have checked."""
    output = host.read("plan the change", f"blixard plan --json {shlex.quote(manifest)} 2>&1 || true")
    plan: Plan = json.loads(output) if output.startswith("{") else {}
    if "changes" not in plan:
        cause = plan.get("message", output.strip())
        raise Failure(f"{host.name}: cannot plan the change: {cause}", "fix that, and deploy again; no host was changed")
