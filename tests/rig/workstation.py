"""A workstation that runs the apps with the hosts' release of Nix, and logs in as a user with sudo.

Its store is in its own directory. A derivation finds only BusyBox, as /bin/sh and /bin/busybox.
The hosts get this machine's rsync.
"""

import copy
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from image import LOADER, _bundle, image, put
from install import TESTS
from machine import Machine

USER = "admin"
SSH_SERVER = "[Service]\nExecStart=/usr/sbin/dropbear -F -R -s -w\n"
NIX = """#!/bin/sh
[ -z "$COLLECT_GARBAGE" ] || {prefix}/nix-store --gc > /dev/null 2>&1 || exit
exec {prefix}/{name} "$@"
"""
# It kills the app once the n-th script with a certain line has run.
SSH = """#!/bin/sh
ssh() {{ {ssh} -F none -i {home}/key -o UserKnownHostsFile={home}/known -o StrictHostKeyChecking=accept-new \\
  -o LogLevel=ERROR -o BatchMode=yes "$@"; }}
case "${{KILL_AFTER:-}} $*" in " "* | *nix-daemon* | *"rsync --server"* | *" -O "*) ssh "$@"; exit ;; esac
script=$(cat)
printf '%s\\n' "$script" | ssh "$@" || exit
printf '%s\\n' "$script" | grep -E "$KILL_AFTER" >> {home}/matches
[ "$(wc -l < {home}/matches)" -lt "$KILL_COUNT" ] || kill -KILL $PPID
"""


class Workstation:
    def __init__(self, home: Path, hosts: Sequence[Machine]) -> None:
        """Prepares the hosts for logins. Call it before they boot."""
        self.flake = home / "flake"
        self._home = home
        self._hosts = hosts
        root = image() / "root"
        libraries = root / Path(LOADER).parent.relative_to("/")
        prefix = f"{root}{LOADER} --library-path {libraries} {root}/usr/bin"
        for name in ("nix", "nix-store"):
            put(home / "bin" / name, NIX.format(prefix=prefix, name=name), 0o755)
        put(home / "bin/ssh", SSH.format(ssh=shutil.which("ssh"), home=home), 0o755)
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / "key"], check=True)

        settings = [f"store = {home}/root", "build-users-group =", "substituters =", "build-hook =", "flake-registry =",
                    f"sandbox-paths = /bin/sh={root}/usr/bin/busybox /bin/busybox={root}/usr/bin/busybox"]
        self._environment = {"PATH": f"{home}/bin:{os.environ['PATH']}", "HOME": str(home), "LANG": "C.UTF-8",
                             "NIX_CONFIG": "\n".join(settings)}

        addresses = "".join(f'hosts.{host.name}.address = "192.168.1.{host.number}"; ' for host in hosts)
        put(self.flake / "site.nix", f'{{ sshUser = "{USER}"; {addresses}}}')
        _bundle(Path("/"), shutil.which("rsync") or "rsync", home / "rsync")
        for host in hosts:
            shutil.copytree(home / "rsync", host.root / "opt/rsync")
            put(host.root / "usr/bin/rsync", '#!/bin/sh\nexec /opt/rsync/bin/rsync "$@"\n', 0o755)
            (host.root / "etc/dropbear").mkdir(exist_ok=True)
            put(host.root / "etc/sudoers.d/admin", f"{USER} ALL=(ALL) NOPASSWD: ALL\n", 0o440)
            put(host.root / "etc/systemd/system/sshd.service", SSH_SERVER)
            (host.root / "etc/systemd/system/multi-user.target.wants/sshd.service").symlink_to("../sshd.service")

    def admit(self) -> None:
        """Creates the user on the hosts, once they have booted."""
        key = (self._home / "key.pub").read_text().strip()
        for host in self._hosts:
            host.succeed(f"useradd --create-home {USER}", f"mkdir /home/{USER}/.ssh",
                         f"echo '{key}' > /home/{USER}/.ssh/authorized_keys")
            host.wait_for_open_port(22)

    def git(self, *arguments: str) -> str:
        command = ["git", "-c", "user.name=test", "-c", "user.email=", *arguments]
        return subprocess.check_output(command, cwd=self.flake, env=self._environment, text=True).strip()

    def commit(self) -> str:
        """Commits the flake, and returns the revision."""
        self.git("init", "-q")
        self.git("add", ".")
        self.git("commit", "-qm", "test")
        return self.git("rev-parse", "HEAD")

    def clone(self, user: str, *options: str) -> "Workstation":
        """Returns a colleague's checkout, which shares the store and the login."""
        other = copy.copy(self)
        other.flake = self._home / user
        self.git("clone", "-q", "--config", f"user.name={user}", *options, self.flake.as_uri(), str(other.flake))
        return other

    def run(self, app: str, *arguments: str, kill_after: str = "", count: int = 1,
            collects_garbage: bool = False) -> tuple[int, str]:
        """Returns an app's exit status and output.

        It is killed after `count` scripts with a line like `kill_after`. With `collects_garbage`, a garbage collection
        precedes each of its Nix commands.
        """
        faults = {"KILL_AFTER": kill_after, "KILL_COUNT": str(count), "COLLECT_GARBAGE": "yes" if collects_garbage else ""}
        put(self._home / "matches", "")
        done = subprocess.run(
            [sys.executable, "-B", TESTS.parent / f"apps/{app}.py", *arguments], cwd=self.flake, text=True, check=False,
            env=self._environment | faults,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=120)
        return done.returncode, done.stdout
