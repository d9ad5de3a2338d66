"""Says when a deployment ends a rollback, because any change of a VM deploys all that the flake declares for it."""

from agent_json import Instance, Status
from changes import NO_DIFFERENCE, compare
from declared import MANIFEST, declared_path, read_manifest
from history import History, Release
from manifest_json import Manifest, VmEntry, Vms
from outcome import manifest_hash
from preview import ask
from remote import Host, printable

NEWEST_GENERATION = "ls -d /nix/var/nix/profiles/system-*-link 2> /dev/null | sort -t - -k 2 -n | tail -n 1"
# The entry from which each VM was rolled back, and its release.
Rollbacks = dict[str, tuple[VmEntry, Release]]


def rolled_back(member: Host, status: Status, history: History, current: Manifest | None) -> Rollbacks:
    """Returns the VMs that were rolled back, alone or with the whole manifest."""
    entries = {}
    if head := history.rolled_back_manifest():
        # The hosts still declare it after `manifest rollback`, and their newest generation does after their own rollback.
        path = declared_path(member, member.read("list its generations", NEWEST_GENERATION).strip() + MANIFEST)
        if manifest_hash(member, path) == head["hash"]:
            vms = (read_manifest(member, path) or {}).get("vms", {})
            entries = {name: (entry, Release.parse(head.get("release"))) for name, entry in vms.items()}

    for update in status.get("updates", []):
        entry = (current or {}).get("vms", {}).get(update["vm"])
        if entry and update["state"] in ("returning", "returned"):
            entries[update["vm"]] = (entry, history.declared.get(update["vm"], Release()))
    return entries


def show_ended_rollbacks(hosts: list[Host], rollbacks: Rollbacks, instances: list[Instance], vms: Vms) -> list[str]:
    """Compares the new runner of each planned instance with the rejected one. Returns the VMs without a difference."""
    repeated = []
    for instance in instances:
        name = instance["name"]
        if instance["replica"] != 0 or name not in rollbacks or name not in vms:
            continue
        entry, release = rollbacks[name]
        rejected = entry["runners"][:1]
        new = vms[name]["runners"][:1]
        if not rejected or not new or instance["runner"] in rejected + new:
            continue

        warning = f"warning: {name} was rolled back" + (f" from revision {release.short}" if release.revision else "")
        lines = [NO_DIFFERENCE] if rejected == new else compare(hosts, rejected[0], new[0])
        if lines == [NO_DIFFERENCE]:
            repeated.append(name)
            print(printable(f"{warning}, and this deploys the same packages and units again"), flush=True)
        else:
            print(printable("\n  ".join([f"{warning}, and this deploys that release with these changes:", *lines])),
                  flush=True)
    return repeated


def ask_about_repeats(repeated: list[str]) -> None:
    if repeated:
        ask(f"End the rollback of {', '.join(repeated)}?", "to keep the earlier release, revert the update in the flake")
