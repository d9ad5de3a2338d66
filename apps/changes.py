"""Says what is new in a VM's new runner: the versions of packages, the units, and the revision of the flake."""

import json
import re
from collections import defaultdict
from pathlib import PurePosixPath

from agent_json import Instance, Plan, Status
from checkout import Checkout
from declared import plan_command
from history import History, Release
from manifest_json import Manifest, Vms
from remote import Host, printable, script_file
from systems import Texts, parse_subjects

NO_DIFFERENCE = "no package version and no unit"
MAX_LISTED = 12
# As in Nix, a version starts at the first hyphen that no letter follows, and the name of an output may follow it.
VERSIONED_PATH = re.compile(r"[^-]+-(?P<package>.+?)-(?P<version>[^A-Za-z].*?)(-([a-z]+|lib32|lib64))?")


def planned_instances(host: Host, manifest: str, status: Status) -> list[Instance]:
    """Returns the instances that a manifest changes. Others may keep running from an older runner that is equivalent."""
    plan: Plan = json.loads(host.read("read the plan", f"{plan_command(manifest)} --json || true") or "{}")
    planned = {change["instance"] for change in plan.get("changes", [])}
    return [instance for instance in status.get("vms", []) if instance["instance"] in planned]


def changed_entries(current: Manifest | None, new: Manifest) -> Vms:
    """Returns the VMs that get another entry. The plan also lists those that stay rolled back, or keep waiting."""
    before = current["vms"] if current else {}
    return {name: entry for name, entry in new.get("vms", {}).items() if entry != before.get(name)}


def show_changes(hosts: list[Host], instances: list[Instance], vms: Vms, history: History, checkout: Checkout) -> None:
    """Prints the changes of each of these VMs, from the runner that an instance has now to its declared one."""
    updates = {}
    for instance in instances:
        entry = vms.get(instance["name"])
        declared = entry["runners"][instance["replica"]:] if entry else []
        if declared and instance["runner"] not in ("", declared[0]):
            updates[instance["name"]] = (instance, declared[0])

    for name, (instance, new) in sorted(updates.items()):
        heading = f"changes in {name}{describe_revisions(history.running(instance), checkout)}:"
        print(printable("\n  ".join([heading, *compare(hosts, instance["runner"], new)])), flush=True)


def describe_revisions(running: Release, checkout: Checkout) -> str:
    """Two dirty trees of one commit differ, so it says whose uncommitted changes each has."""
    if not running.revision and not checkout.commit:
        return ""
    old = running.short + (f" with uncommitted changes by {running.author}" if running.is_dirty else "")
    new = Release(checkout.commit).short + (" with the uncommitted changes in this checkout" if checkout.is_dirty else "")
    return f", from revision {old} to {new}"


def compare(hosts: list[Host], old: str, new: str) -> list[str]:
    """Returns the differences between two runners, according to the first host that has both."""
    for host in hosts:
        found = parse_subjects(host.read("compare the runners", script_file("changes.sh", old, new)))
        if not found["host"]["exists"]:
            continue

        lines = version_changes(found["old"]["closure"], found["new"]["closure"])
        if len(lines) > MAX_LISTED:
            command = f"nix store diff-closures {old} {new}"
            lines[MAX_LISTED:] = [f"and {len(lines) - MAX_LISTED} more packages; on {host.name}, run `{command}`"]
        if found["old"]["exists"] and found["new"]["exists"]:
            return lines + unit_changes(found["old"], found["new"]) or [NO_DIFFERENCE]
        return [*lines, "the guest's own packages and units are not known, because the runner does not refer to them"]
    return ["not known, because no host has both runners"]


def version_changes(old: str, new: str) -> list[str]:
    """Returns a line for each package that has other versions in the new closure than in the old one."""
    before = versions_by_package(old)
    after = versions_by_package(new)
    lines = []
    for package in sorted(before.keys() | after.keys()):
        removed = ", ".join(sorted(before[package] - after[package]))
        added = ", ".join(sorted(after[package] - before[package]))
        if removed or added:
            lines.append(f"{package}: {removed or 'none'} → {added or 'none'}")
    return lines


def versions_by_package(closure: str) -> defaultdict[str, set[str]]:
    """Reads store paths, one per line. Those without a version, such as configuration files, are left out."""
    versions = defaultdict(set)
    for path in closure.splitlines():
        found = VERSIONED_PATH.fullmatch(PurePosixPath(path).name)
        if found and re.search(r"\d", found["version"]):
            versions[found["package"]].add(found["version"])
    return versions


def unit_changes(old: Texts, new: Texts) -> list[str]:
    before = files_by_unit(old["units"])
    after = files_by_unit(new["units"])
    groups = {
        "new": after.keys() - before.keys(),
        "changed": {unit for unit in before.keys() & after.keys() if before[unit] != after[unit]},
        "removed": before.keys() - after.keys(),
    }
    lines = []
    for label, units in groups.items():
        names = sorted(units)
        if len(names) > MAX_LISTED:
            names[MAX_LISTED:] = [f"and {len(names) - MAX_LISTED} more"]
        if names:
            lines.append(f"{label} units: {', '.join(names)}")
    return lines


def files_by_unit(checksums: str) -> dict[str, set[str]]:
    """Groups the lines of `sha256sum` by unit. A drop-in belongs to its unit, and so does a link that enables it."""
    files = defaultdict(set)
    for line in checksums.splitlines():
        path = PurePosixPath(line.partition("  ")[2])
        is_drop_in = path.parent.suffix == ".d"
        files[path.parent.stem if is_drop_in else path.name].add(line)
    return files
