"""Keeps a deployment from undoing a deployed commit that its checkout lacks."""

import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Literal

from checkout import Checkout, person
from history import History, Release
from manifest_json import Manifest
from preview import ask
from remote import Failure, printable

UNSHALLOW = "this clone is shallow, so fetch its history with `git fetch --unshallow`"


def replaced_releases(history: History, current: Manifest | None, new: Manifest) -> Iterator[tuple[str, Release]]:
    """Yields what the new manifest does to each VM, and the release that it replaces.

    If no host has the current manifest, every VM may change.
    """
    def differs(part: Literal["vms", "firewalls", "services"], name: str) -> bool:
        return current is None or current.get(part, {}).get(name) != new.get(part, {}).get(name)

    vms = new.get("vms", {})
    for name in sorted(history.declared.keys() - vms.keys()):
        yield f"remove {name}", history.declared[name]

    # A removal, a firewall and a service are not part of a VM's release, so only the history of the manifests has them.
    for name in sorted(vms):
        escaped = re.escape(name)
        line, release = history.last_change(f"(add|remove) {escaped}")
        if line == f"remove {name}" and name not in history.declared:
            yield f"undo the removal of {name}", release
            continue
        if differs("vms", name):
            yield f"change {name}", history.declared.get(name, Release())
        if differs("firewalls", name):
            yield f"change the firewall of {name}", history.last_change(f"change the firewall of {escaped}: .*")[1]
        if differs("services", name):
            yield f"change the service of {name}", history.last_change(f"(add|change|remove) service {escaped}: .*")[1]


def refuse_overwrites(replaced: list[tuple[str, Release]], checkout: Checkout, accepted: list[str]) -> None:
    """Fails if the checkout lacks the commit of a replaced release, unless that is among the `accepted` ones."""
    lacking = defaultdict(list)
    for change, release in replaced:
        if not any(is_same_commit(release, commit) for commit in accepted) and checkout.lacks(release.revision):
            lacking[release.short, release.author].append(change)
    if not lacking:
        return

    lines = [f"  commit {commit}, deployed by {author}: this would {', '.join(changes)}"
             for (commit, author), changes in lacking.items()]
    message = "\n".join(["this checkout lacks what has been deployed; no host was changed", *lines])
    if checkout.is_shallow():
        raise Failure(message, f"{UNSHALLOW}, and deploy again")
    options = " ".join(dict.fromkeys(f"--overwrite {commit}" for commit, _ in lacking))
    raise Failure(message, "pull or merge each commit, which its author may have to push first, and deploy again. Only if "
                           f"your history has the same changes under another id, as after a squash, add `{options}`")


def is_same_commit(release: Release, commit: str) -> bool:
    """Either id may be abbreviated."""
    return release.revision is not None and (release.revision.startswith(commit) or commit.startswith(release.revision))


def show_uncommitted(replaced: list[tuple[str, Release]], login: str) -> list[str]:
    """Warns of the uncommitted changes of others, which no history can vouch for. Returns who has deployed them."""
    user = person(login)
    authors = set()
    for change, release in replaced:
        # Replacing one's own is the usual way to try something.
        if release.is_dirty and release.person != user:
            authors.add(release.author)
            print(printable(f"warning: this would {change}, which {release.author} has deployed with uncommitted changes "
                            f"to {release.short}"), flush=True)
    return sorted(authors)


def ask_about_uncommitted(authors: list[str]) -> None:
    if authors:
        ask(f"Does this checkout have the changes of {', '.join(authors)}?", "pull them once they are committed and pushed")


def catch_up_hint(history: History, checkout: Checkout) -> str | None:
    """Returns how to get a deployed commit that the checkout lacks, if there is one."""
    releases = [Release.parse(head.get("release")) for head in history.heads[-1:]] + list(history.declared.values())
    for release in releases:
        if checkout.lacks(release.revision):
            step = UNSHALLOW if checkout.is_shallow() else "pull or merge it"
            return f"this checkout lacks commit {release.short}, deployed by {release.author}; {step}"
    return None
