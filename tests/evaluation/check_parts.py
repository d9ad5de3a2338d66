"""Compares what `deploy` evaluates in several processes with what `nixos-rebuild` evaluates in one, for each kind of VM.

    NIX_PATH=nixpkgs=DIR:microvm=DIR python3 tests/evaluation/check_parts.py
"""

import contextlib
import json
import os
import re
import shutil
import sys
import tempfile
import unittest
from collections import defaultdict
from pathlib import Path
from unittest import mock

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parents[1] / "apps"), str(HERE.parent / "packaging")]

import check_install  # noqa: E402
from amendment import TOPICS, amend  # noqa: E402
from evaluation import Flake, outputs_in, without_contexts  # noqa: E402
from remote import Failure, read_hosts  # noqa: E402
from uplink_losses import has_sudo  # noqa: E402

GUESTS = ["pinned", "replicated", "shared", "web"]
WHOLE = """hosts: let inherit (hosts.alpha) config; in {
  systems = builtins.mapAttrs (_: host: host.config.system.build.toplevel.drvPath) hosts;
  manifest = config.services.blixard.manifestFile.content;
  summaries = config.environment.etc."blixard/summaries.json".text;
  sudoers = config.security.sudo.configFile;
}"""
# The words of a refusal → the VM, and what is added to its options.
REFUSED = {
    "networks": ("image", 'network = "backend";'),
    "secret /run/secrets/key": ("image", 'credentials.key = "/run/secrets/key";'),
    "pinned host": ("prebuilt", 'host = "alpha";'),
    "firewall": ("prebuilt", 'firewall = { allowOutbound = [ ]; addresses = [ "10.0.5.0/24" ]; };'),
    "USB device": ("image", 'image.usb = [ { id = "1234:5678"; } ];'),
    "shares": ("web", 'config.microvm.shares = [ { source = "/srv/a"; mountPoint = "/a"; tag = "a"; proto = "virtiofs"; '
                      'readOnly = true; } ];'),
    "new VM": ("added", "image = { }; memoryMiB = 64;"),
}


def evaluate_whole(without=()):
    function = f"hosts: removeAttrs (({WHOLE}) hosts) (builtins.fromJSON ''{json.dumps(without)}'')"
    Path("../function").write_text(function)
    return json.loads(check_install.shell('nix eval --json .#nixosConfigurations --apply "$(cat ../function)"', Path()))


@contextlib.contextmanager
def traced_guests():
    """Yields a list, to which it adds the guests that other processes have evaluated meanwhile."""
    guests = []
    original = os.dup(2)
    with tempfile.TemporaryFile("w+") as messages:
        os.dup2(messages.fileno(), 2)
        try:
            yield guests
        finally:
            os.dup2(original, 2)
            messages.seek(0)
            text = messages.read()
            guests += sorted(re.findall(r"trace: evaluating (\S+)", text))
            if "error:" in text:
                print(text, file=sys.stderr)


class Parts(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        sources = check_install.find_sources() or sys.exit(__doc__)
        scratch = Path(cls.enterClassContext(tempfile.TemporaryDirectory())).resolve()
        check_install.isolate(scratch)
        check_install.commit_work_tree(scratch / "clone")
        check_install.use_template(scratch / "clone", scratch / "flake", query="")
        cls.enterClassContext(contextlib.chdir(scratch / "flake"))
        # microvm.nix recognises a share of the store only as /nix/store.
        os.environ["NIX_CONFIG"] += f"\nstore = {scratch}/chroot"

        shutil.copy(HERE / "kinds-of-vms.nix", "vms.nix")
        Path("edition").write_text("first")
        check_install.write_lock(Path(), *map(check_install.add_to_store, sources))
        check_install.shell("""
            sed -i 's/# microvm.shares/microvm.shares/' web.nix
            sed -i 's/bridge = false;/sshUser = "admin";/' site.nix
            git init -b main; git add .; git -c user.name=test -c user.email= commit -m test""", Path())
        cls.hosts = read_hosts()
        cls.whole = evaluate_whole()
        cls.deployed = json.loads(cls.whole["summaries"])

    def tearDown(self):
        check_install.shell("git checkout .", Path())

    def amended(self, manifest, name):
        return amend(manifest, self.deployed, without_contexts(Flake(self.hosts).evaluate_vms([name])), [name])

    def declare(self, text):
        vms = Path("vms.nix")
        start = vms.read_text().rstrip().removesuffix("}")
        vms.write_text(f"{start} imports = [ ({{ lib, ... }}: {{ services.blixard = {{ {text} }}; }}) ]; }}")

    def test_the_hosts_have_the_same_derivations_and_each_guest_is_evaluated_once(self):
        with traced_guests() as guests:
            systems = Flake(self.hosts).evaluate_systems(self.hosts)
        self.assertEqual(systems, self.whole["systems"])
        self.assertEqual(guests, GUESTS)

    def test_hosts_and_the_checks_across_vms_read_only_the_parts(self):
        names = list(self.whole["manifest"]["vms"])
        evaluated = Flake(self.hosts).evaluate_vms(names)
        with mock.patch.object(Flake, "_evaluate_each", return_value=evaluated):
            # A system records whether its tree is dirty, so both evaluations need an uncommitted change.
            self.declare("")
            expected = Flake(self.hosts).evaluate_systems(self.hosts)
            check_install.shell("git checkout .", Path())
            # These VMs have no options that would be valid.
            self.declare("vms = lib.mkForce { " + " ".join(f"{name} = {{ }};" for name in names) + " };")
            self.assertEqual(Flake(self.hosts).evaluate_systems(self.hosts), expected)

    def test_an_amendment_of_each_vm_evaluates_only_that_and_gives_the_whole_manifest(self):
        Path("edition").write_text("second")
        wanted = evaluate_whole(without=["systems"])["manifest"]
        manifest = self.whole["manifest"]
        for name in wanted["vms"]:
            self.assertNotEqual(manifest["vms"][name], wanted["vms"][name])
            with traced_guests() as guests:
                manifest = self.amended(manifest, name)
            self.assertEqual(guests, [name] if name in GUESTS else [])
        self.assertEqual(manifest, wanted)

    def test_a_change_that_others_depend_on_is_named(self):
        for words, (name, options) in REFUSED.items():
            with self.subTest(words):
                self.declare(f"vms.{name} = {{ {options} }};")
                self.assertRaisesRegex(Failure, words, self.amended, self.whole["manifest"], name)
            self.tearDown()

        self.declare('cluster.lease = "fast";')
        self.assertRaisesRegex(Failure, "whole cluster have changed: cluster", self.amended, self.whole["manifest"], "image")
        self.assertEqual(set(self.deployed["summaries"]["web"]), {*TOPICS, "needs"})

    def test_a_part_has_the_checks_of_its_vm(self):
        part = Flake(self.hosts).evaluate_vms(["image"])["parts"]["image"]
        self.assertRegex(next(outputs_in(part["imageChecks"])), r"checked-image.drv\^out$")
        self.declare('vms.image.hypervisor = "firecracker";')
        self.assertRaisesRegex(Failure, "cannot build", Flake(self.hosts).evaluate_vms, ["image"])

    def test_a_change_during_the_evaluation_is_refused(self):
        flake = Flake(self.hosts)
        self.assertEqual(flake.checkout.commit, check_install.shell("git rev-parse HEAD", Path()).strip())
        Path("edition").write_text("half")
        self.assertRaisesRegex(Failure, "has changed during", flake.evaluate_vms, ["prebuilt"])
        self.assertEqual([flake.checkout.is_dirty, Flake(self.hosts).checkout.is_dirty], [False, True])

    def test_the_templates_commented_lines_work(self):
        self.assertTrue(self.whole["manifest"]["vms"]["web"]["sharesStore"])
        system = defaultdict(str, sudoers=self.whole["sudoers"])
        self.assertTrue(has_sudo(system, "admin", ["wheel"]))
        self.assertFalse(has_sudo(system, "other", ["wheel"]))
        self.assertIn("deploy", check_install.shell("nix eval .#apps.aarch64-darwin.deploy.program", Path()))


if __name__ == "__main__":
    unittest.main()
