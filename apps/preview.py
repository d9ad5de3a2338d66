"""Shows what a deployment does to the hosts and the VMs, and obtains the user's consent before any host is switched."""

import contextlib
import json
import shlex
import sys
from collections import defaultdict
from collections.abc import Sequence

from agent_json import DeclaredInstance, Plan, Status
from boot_losses import boot_losses
from declared import MANIFEST, plan_command, read_manifest
from manifest_json import Vms
from remote import Failure, Host, printable, script_file
from systems import parse_systems
from uplink_losses import uplink_losses

BOOTED = "/run/booted-system"
# One loss per line. Like the booted system, it lasts until the next boot.
ACCEPTED = "/run/blixard-deploy.accepted"
# The feature level from which hosts hold an update that would leave a data directory behind.
HOLDS_SINCE = 12


def show_losses(host: Host, system: str, *, is_for_next_boot: bool = False) -> list[str]:
    """Lists what the system lacks of the booted one. Returns the critical losses that nobody has accepted."""
    systems = parse_systems(host.read("compare its systems", script_file("systems.sh", BOOTED, system)))
    if not systems.booted["exists"]:
        host.say(f"warning: there is no {BOOTED} to compare the new system with")
    losses = [*boot_losses(systems), *uplink_losses(systems)]
    if not losses:
        return []
    accepted = host.read("read the accepted losses", f"[ ! -e {ACCEPTED} ] || cat {ACCEPTED}").splitlines()
    critical = [loss for loss in losses if loss.is_critical or (loss.needs_login and is_for_next_boot)]
    host.say("unlike the booted system, the new one")
    for loss in losses:
        label = "accepted" if loss.text in accepted else "critical" if loss in critical else "minor"
        print(printable(f"  {label + ':':9} {loss.text}"), flush=True)
    return [loss.text for loss in critical if loss.text not in accepted]


def refuse_losses(losses: dict[Host, list[str]], accepted_hosts: list[str]) -> None:
    if names := [host.name for host, lost in losses.items() if lost and host.name not in accepted_hosts]:
        options = " ".join(f"--accept-loss {name}" for name in names)
        raise Failure(f"{', '.join(names)} may not boot or be reachable with the new system; no host was switched",
                      "restore what is marked critical above in a module, and list that in hosts.NAME.modules in site.nix; "
                      f"if the loss is intended, add `{options}`")


def record_losses(losses: dict[Host, list[str]]) -> None:
    for host, lost in losses.items():
        if lost:
            host.run("record the accepted losses", f"printf '%s\\n' {shlex.join(lost)} >> {ACCEPTED}")


def warn_of_unlisted(status: Status, listed: set[str]) -> None:
    for name in sorted({printable(node["name"]) for node in status.get("nodes", [])} - listed):
        print(f"warning: {name} is not in site.nix, so it gets no new runner, but stays a member until you run "
              f"`blixard node remove {name}`")


def show_plan(host: Host, manifest: str, status: Status) -> list[str]:
    """Prints the cluster's plan for a manifest. Returns the instances with data that it removes."""
    declared = read_vms(host, manifest)
    if declared is None:
        print("no plan: the new system has no manifest", flush=True)
        return []
    current = read_vms(host, MANIFEST) or {}
    if status.get("nodes"):
        # The deployment may be what restores the quorum, or brings the agent that can read this manifest.
        plan = host.read("read the plan", f"{plan_command(manifest)} 2>&1 || "
                                          "echo 'warning: the running agent cannot plan this manifest'")
        print(printable(f"plan for the cluster:\n{plan.rstrip()}"), flush=True)
        instances: Sequence[DeclaredInstance] = status["vms"]
    else:
        print(printable(f"no plan: no agent responds. The manifest declares {', '.join(declared) or 'no VM'}"), flush=True)
        instances = instances_of(current)
    removed = [vm["instance"] for vm in instances if is_removed(vm, declared) and has_data(vm, current)]
    if removed:
        print(printable(f"warning: this removes VMs with data: {', '.join(removed)}. Their volumes are kept"), flush=True)
    return removed


def read_vms(host: Host, path: str) -> Vms | None:
    """Returns the VMs of a manifest, or None if there is no such file."""
    manifest = read_manifest(host, path)
    return None if manifest is None else manifest.get("vms", {})


def instances_of(vms: Vms) -> list[DeclaredInstance]:
    """Returns the instances of a manifest in the format of the status."""
    return [{"instance": f"{name}-{replica}", "name": name, "replica": replica, "owner": "manifest", "volumesNode": None,
             "diskMiB": vm.get("diskMiB", 0)} for name, vm in vms.items() for replica in range(len(vm["runners"]))]


def is_removed(vm: DeclaredInstance, declared: Vms) -> bool:
    entry = declared.get(vm["name"])
    return vm["owner"] == "manifest" and (not entry or vm["replica"] >= len(entry["runners"]))


def has_data(vm: DeclaredInstance, declared: Vms) -> bool:
    entry = declared.get(vm["name"])
    needs = entry.get("needs") if entry else None
    is_on_shared_storage = any(need.startswith("mount:") for need in needs or [])
    return bool(vm["volumesNode"] or vm["diskMiB"] or is_on_shared_storage)


def show_unused_directories(manifests: dict[Host, str], status: Status, vms: list[str] | None = None) -> list[str]:
    """Prints the data directories that all or these new guests no longer use. Returns the VMs that have any."""
    unused = defaultdict(set)
    # A host knows only the runners that it has, and that of a pinned VM may be on no other.
    for host, manifest in manifests.items():
        # A host without an agent, or with an older one, has no such plan.
        output = host.read("read the plan", f"{plan_command(manifest)} --json 2> /dev/null || true")
        with contextlib.suppress(ValueError):
            plan: Plan = json.loads(output)
            for each in plan.get("unusedDirectories", []):
                vm = each["instance"].rpartition("-")[0]
                if vms is None or vm in vms:
                    unused[vm].add(each["path"])

    cluster = status.get("cluster")
    holds_updates = cluster is not None and cluster.get("featureLevel", 0) >= HOLDS_SINCE
    for vm, paths in sorted(unused.items()):
        if holds_updates:
            outcome = f"its update waits for `blixard vm update {vm}`, unless it returns to an earlier release"
        else:
            outcome = "nothing holds that update if it takes effect before the upgrade of Blixard is complete"
        print(printable(f"warning: {vm} would leave the data in {', '.join(sorted(paths))} behind; {outcome}"), flush=True)
    return sorted(unused)


def ask_about_removals(removed: list[str]) -> None:
    if removed:
        ask(f"Remove {', '.join(removed)}?", "to keep a VM, declare it again under its name")


def ask_about_unused_directories(vms: list[str]) -> None:
    if vms:
        ask(f"Deploy {', '.join(vms)} anyway?", "migrate the data, or keep each service on its directory")


def ask(question: str, hint: str) -> None:
    """Cancels the deployment unless the user agrees. Without a terminal, it continues."""
    if sys.stdin.isatty():
        print(printable(f"{question} [y/N] "), end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise Failure("cancelled; no host was switched", hint)
