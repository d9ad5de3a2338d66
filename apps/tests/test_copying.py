"""What a copy sends to the hosts, and how it reports their failures."""

import contextlib
import io
import os
import random
import re
import shlex
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from unittest import mock

from copying import copy_to_hosts
from local_host import LocalHostTest
from remote import NIX_FEATURES, Failure, Host, nix

IMAGE_BYTES = 2 << 20
# Runs the command here, with the store of the host. It records the input of all but Nix.
SSH = """
export NIX_REMOTE= NIX_STATE_DIR={root}/host-state
case " $* " in *" -O "*) exit ;; *nix-daemon*) exec nix-daemon --stdio ;; esac
until [ "${{1#root@}}" = 192.0.2.1 ]; do shift; done
shift
exec {python} {root}/record.py {root}/sent "$*"
"""
RECORD = """
import os, subprocess, sys, threading
command = subprocess.Popen(sys.argv[2], shell=True, stdin=subprocess.PIPE, bufsize=0)
def forward():
    os.set_blocking(0, True)
    with open(sys.argv[1], "ab", buffering=0) as record, command.stdin:
        while data := os.read(0, 65536):
            record.write(data)
            command.stdin.write(data)
threading.Thread(target=forward, daemon=True).start()
os._exit(command.wait())
"""


def packages(seed):
    return random.Random(seed).randbytes(IMAGE_BYTES)


def edited(content, line):
    """Inserts a line, which shifts the rest."""
    return content[:500_000] + line.encode() + content[500_000:]


class Images(LocalHostTest):
    """Nix and rsync are real. Only the host's store has its files at their store paths."""

    def setUp(self):
        super().setUp()
        self.output = self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.copies = self.root / "host-state/gcroots/copies"
        self.enterContext(mock.patch("store_images.COPIES", str(self.copies)))
        os.environ.update(NIX_STORE_DIR=f"{self.root}/store", NIX_CONFIG="substituters =\nbuild-users-group =",
                          NIX_REMOTE=f"local?real={self.root}/own-store&state={self.root}/own-state",
                          NIX_LOG_DIR=f"{self.root}/log", XDG_CACHE_HOME=f"{self.root}/cache")
        self.rsync = shutil.which("rsync")
        self.write("record.py", RECORD)
        self.program("ssh", SSH.format(root=self.root, python=sys.executable))

    def nix(self, *arguments):
        return nix(Failure("nix has failed", ""), *arguments)

    def runner(self, vm, content):
        """Adds an image and a script that refers to it to the workstation's store. Returns the script."""
        (self.root / "image").write_bytes(content)
        self.image = self.nix("store", "add-path", "--name", "microvm-store-disk.erofs", str(self.root / "image"))
        script = f'builtins.toFile "microvm-{vm}-0-microvm-run" (builtins.storePath "{self.image}")'
        return self.nix("eval", "--impure", "--raw", "--expr", script)

    def copy(self, *runners):
        """Checks that the host gets the runners. Returns the number of images that Nix has sent whole."""
        self.write("sent", "")
        self.output.seek(0)
        self.output.truncate()
        copy_to_hosts({self.host: list(runners)}, "the runners", "no host was changed")
        self.assertEqual(list(self.copies.iterdir()), [])
        self.host.run("verify", f"nix-store --verify-path $(nix-store --query --requisites {' '.join(runners)})")
        return len(re.findall(r"copying path '\S+\.erofs' to", self.output.getvalue()))

    def assert_only_differences(self, *runners, whole=0):
        self.assertEqual(self.copy(*runners), whole, self.output.getvalue())
        self.assertNotIn("warning: copying", self.output.getvalue())
        self.assertLess((self.root / "sent").stat().st_size / (len(runners) - whole), IMAGE_BYTES / 100)

    def assert_whole(self, cause):
        """Changes two VMs, and expects one warning."""
        runners = [self.runner(vm, edited(packages(1), vm)) for vm in ["db", "web"]]
        self.assertEqual(self.copy(*runners), 2, self.output.getvalue())
        self.assertEqual(self.output.getvalue().count("alpha: warning: copying whole store images"), 1)
        self.assertIn(cause, self.output.getvalue())

    def test_a_change_is_sent_against_its_own_vm_although_the_workstation_has_deleted_that_image(self):
        self.copy(self.runner("web", packages(1)))
        self.copy(self.runner("db", packages(2)))
        subprocess.run(["nix-store", "--gc"], capture_output=True, check=True)
        self.assert_only_differences(self.runner("web", edited(packages(1), "new")))

    def test_a_first_copy_sends_only_one_whole_image(self):
        self.assert_only_differences(*(self.runner(vm, edited(packages(1), vm)) for vm in ["db", "mail", "web"]), whole=1)

    def test_an_image_keeps_its_signature(self):
        self.copy(self.runner("web", packages(1)))
        runner = self.runner("web", edited(packages(1), "new"))
        key = self.write("key", self.nix("key", "generate-secret", "--key-name", "builder"))
        self.nix("store", "sign", "--quiet", "--key-file", str(key), self.image)
        self.assert_only_differences(runner)
        command = ["nix", "path-info", "--sigs", self.image, *NIX_FEATURES]
        self.assertIn("builder:", self.host.run("read the signatures", shlex.join(command)))

    def test_a_damaged_archive_is_refused(self):
        self.copy(self.runner("web", packages(1)))
        self.program("rsync", f"""{self.rsync} "$@" || exit
            [ $1 = --server ] || printf damage | dd of=$(echo {self.copies}/*/cache/*) bs=1 seek=9000 conv=notrunc""")
        self.assert_whole("hash mismatch")

    def test_an_interrupted_rsync_is_followed_by_a_whole_copy(self):
        self.copy(self.runner("web", packages(1)))
        self.program("rsync", f'[ $1 != --server ] || exit 12; exec {self.rsync} "$@"')
        self.assert_whole("rsync exited with status 12")

    def test_a_host_without_rsync_gets_whole_images(self):
        self.copy(self.runner("web", packages(1)))
        self.program("sh", '[ "$1" = -eu ] || exec /bin/sh "$@"; { echo "command() { false; }"; cat; } | /bin/sh -eu')
        self.assert_whole("add pkgs.rsync")

    def test_a_host_without_space_for_the_archive_gets_whole_images(self):
        self.copy(self.runner("web", packages(1)))
        self.program("stat", f"echo 2 '*' {IMAGE_BYTES}")
        self.assert_whole("free disk space")

    def test_a_workstation_without_space_for_the_archive_sends_whole_images(self):
        self.copy(self.runner("web", packages(1)))
        self.program("nix", f'[ "$2" != dump-path ] || exec > /dev/full; exec {shutil.which("nix")} "$@"')
        self.assert_whole("No space left")

    def test_a_garbage_collection_on_the_host_spares_an_image_whose_runner_has_not_arrived(self):
        self.copy(self.runner("web", packages(1)))
        self.program("nix", f"""[ "$2" != --substitute-on-destination ] || ssh 192.0.2.1 nix-store --gc < /dev/null
            exec {shutil.which("nix")} "$@" """)
        old = self.image
        self.assert_only_differences(self.runner("web", edited(packages(1), "new")))
        self.assertFalse(Path(old).exists())

    def test_the_directory_of_a_killed_copy_is_removed_after_a_day(self):
        for name in ["killed", "running"]:
            self.write(f"{self.copies}/{name}/cache/archive", "")
        os.utime(self.copies / "killed", (0, 0))
        copy_to_hosts({self.host: [self.runner("web", b"")]}, "the runners", "no host was changed")
        self.assertEqual([path.name for path in self.copies.iterdir()], ["running"])


class Hosts(LocalHostTest):
    def setUp(self):
        super().setUp()
        self.output = self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.enterContext(contextlib.redirect_stderr(self.output))
        self.hosts = [Host(name, f"192.0.2.{number}", self.root / name)
                      for number, name in enumerate(["alpha", "beta", "gamma"], 1)]

    def copy(self):
        copy_to_hosts({host: ["/system"] for host in self.hosts}, "its system", "no host was switched")

    def test_all_hosts_receive_at_the_same_time(self):
        self.program("nix", "")
        all_started = threading.Barrier(len(self.hosts), timeout=30)
        with mock.patch.object(Host, "receive", side_effect=lambda *_: all_started.wait()) as receive:
            self.copy()
        self.assertEqual(receive.call_count, len(self.hosts))

    def test_each_failure_and_each_message_names_its_host(self):
        self.program("nix", '[ $1 = copy ] || exit; '
                            'case $5 in *.2[?]*) echo done ;; *) echo "${5%[?]*} is full" >&2; exit 1 ;; esac')
        self.assertRaisesRegex(Failure, "gamma: cannot copy its system; no host was switched", self.copy)
        self.assertLessEqual({"alpha: ssh-ng://root@192.0.2.1 is full", "gamma: ssh-ng://root@192.0.2.3 is full",
                              "beta: done", "error: alpha: cannot copy its system; no host was switched"},
                             set(self.output.getvalue().splitlines()))

    def test_nix_uses_the_shared_connection_unless_it_also_connects_to_another_host(self):
        os.environ["NIX_SSHOPTS"] = "-C"
        self.program("nix", 'echo "$NIX_SSHOPTS"')
        alpha, beta, _ = self.hosts
        alpha.receive(["/runner"], Failure("", ""))
        alpha.receive(["/runner"], Failure("", ""), source=beta)
        self.assertRegex(self.output.getvalue(), rf"^alpha: -C .*ControlPath={alpha.control_path}\nalpha: -C\n$")
