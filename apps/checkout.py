"""The Git checkout from which a flake is deployed: its revision, its history and its user."""

import contextlib
import functools
import getpass
import os
import re
import subprocess

from nix_json import FlakeMetadata
from remote import Failure

# `system.configurationRevision` may be an abbreviated id, or any other text.
COMMIT_ID = re.compile(r"[0-9a-f]{7,64}")
# As much as the cluster stores.
MAX_PERSON_CHARS = 64


class Checkout:
    """The checkout of the current directory, with the revision in the output of `nix flake metadata`."""

    def __init__(self, metadata: FlakeMetadata) -> None:
        self.is_in_git = metadata.get("locked", {}).get("type") == "git"
        self.commit = metadata.get("revision")
        self.is_dirty = self.is_in_git and self.commit is None
        if self.is_dirty:
            # Not every Nix names the commit of a dirty tree.
            self.commit = try_git("rev-parse", "--quiet", "--verify", "HEAD") or None

    def lacks(self, revision: str | None) -> bool:
        """Returns whether a deployed revision is a commit that is neither an ancestor of HEAD nor in its reflog."""
        if not self.is_in_git or revision is None or not COMMIT_ID.fullmatch(revision) or revision == self.commit:
            return False
        return not any(commit.startswith(revision) for commit in self._history)

    def is_shallow(self) -> bool:
        return git("rev-parse", "--is-shallow-repository") == ["true"]

    @functools.cached_property
    def _history(self) -> list[str]:
        # HEAD may have moved since the evaluation.
        ancestors = git("rev-list", self.commit or "HEAD", "--")
        reflog = git("rev-list", "--walk-reflogs", "HEAD", "--")
        # That lists where each entry has moved HEAD. Once earlier entries have expired, it lacks where the oldest began.
        return ancestors + reflog + try_git("rev-parse", "--quiet", "--verify", f"HEAD@{{{len(reflog)}}}").split()


def person(login: str) -> str:
    """Returns who deploys. The login alone would not tell, because teams share it."""
    name = try_git("config", "user.name") or local_user()
    return (login if name == login else f"{name} as {login}")[:MAX_PERSON_CHARS]


def local_user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        return f"user {os.getuid()}"


def git(*arguments: str) -> list[str]:
    """Returns the lines that a Git command prints."""
    message = "cannot read the history of this checkout"
    try:
        done = subprocess.run(["git", *arguments], capture_output=True, text=True, errors="replace", check=False)
    except FileNotFoundError:
        raise Failure(f"{message}: Git is not installed; no host was changed", "install Git") from None
    if done.returncode:
        raise Failure(f"{message}: {done.stderr.strip()}; no host was changed", "fix that, and deploy again")
    return done.stdout.splitlines()


def try_git(*arguments: str) -> str:
    """Returns the output of a Git command, or nothing if it fails."""
    with contextlib.suppress(Failure):
        return "\n".join(git(*arguments))
    return ""
