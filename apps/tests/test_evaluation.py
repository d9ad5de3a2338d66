"""The evaluation of a flake, with the real Nix and a store of its own. one_vm_is_deployed_alone also builds."""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import evaluation
from evaluation import Flake, outputs_in
from local_host import LocalHostTest
from remote import Failure

APPS = Path(evaluation.__file__).parent
# It has the interface of the template. vms.nix maps each VM to the text of its runner.
FLAKE = """{
  outputs = { self }:
    let
      build = name: inputs: derivation { inherit name inputs; system = "none"; builder = "none"; };
      partOf = name: text: {
        entry.runners = [ "${build "runner-${name}" (builtins.toFile "text" text)}" ];
        summary.source = "${./site.nix}";
        imageChecks = [ ];
      };
      withParts = given: {
        modulesHash = "same";
        divided = { inherit withParts; identity = [ ]; clusterSettings = { }; };
        divided.parts = builtins.mapAttrs partOf (import ./vms.nix) // given;
      };
      host = manifest: {
        options.services.blixard.manifestFile.definitions = [ manifest ];
        config.services.blixard.vms = null;
        config.system.build.toplevel = build "system" (builtins.toJSON manifest.divided.parts);
        extendModules = { modules }:
          host (builtins.head modules { lib.mkOverride = _: value: value; }).services.blixard.manifestFile;
      };
    in
    {
      nixosConfigurations.alpha = host (withParts { });
      packages.x86_64-linux.hosts = self.nixosConfigurations.alpha.config.system.build.toplevel;
    };
}"""


class FlakeTest(LocalHostTest):
    def setUp(self):
        super().setUp()
        self.nix = shutil.which("nix")
        self.nix_store = shutil.which("nix-store")
        os.environ["HOME"] = str(self.root)
        os.environ.pop("XDG_CACHE_HOME", None)
        os.environ["NIX_CONFIG"] = f"store = {self.root}/store\nbuild-users-group =\nsubstituters ="

        self.write("flake/flake.nix", FLAKE)
        self.write("flake/site.nix", '{ hosts.alpha.address = "192.0.2.1"; }')
        self.write("flake/vms.nix", '{ web = "first"; }')
        self.enterContext(contextlib.chdir(self.root / "flake"))
        # The Nix of Debian 12 accepts no other lastModified for a flake in the store.
        for path in [Path(), *Path().iterdir()]:
            os.utime(path, (0, 0))

    def commit(self):
        script = "git init -q; git add .; git -c user.name=test -c user.email= commit -qm test"
        subprocess.run(["sh", "-ec", script], check=True)

    def is_in_store(self, path):
        return Path(f"{self.root}/store{path}").exists()

    def edit_metadata(self, statement):
        """Makes `nix flake metadata` print what a Python statement has made of `metadata`."""
        program = f"import json\nmetadata = json.loads(input())\n{statement}\nprint(json.dumps(metadata))"
        edit = self.write("edit.py", program)
        self.program("nix", f'[ "$1" = flake ] || exec {self.nix} "$@"\n{self.nix} "$@" | {sys.executable} {edit}')


class GarbageCollection(FlakeTest):
    def setUp(self):
        super().setUp()
        collect = f"{self.nix_store} --gc > /dev/null 2>&1"
        for name, program in {"nix": self.nix, "nix-store": self.nix_store}.items():
            self.program(name, f'{collect}\n{program} "$@" || exit\n{collect}')

    def test_a_derivation_outlasts_a_collection_around_every_command_but_not_the_deployment(self):
        self.commit()
        flake = Flake([self.host])
        system = flake.evaluate_systems([self.host])["alpha"]
        self.assertTrue(self.is_in_store(system))

        del flake
        subprocess.run([self.nix_store, "--gc"], capture_output=True, check=True)
        self.assertFalse(self.is_in_store(system))

    def test_a_part_and_a_flake_outside_git_outlast_a_collection_around_every_command(self):
        flake = Flake([self.host])
        part = flake.evaluate_vms(["web"])["parts"]["web"]
        (runner,) = outputs_in(part)
        self.assertTrue(self.is_in_store(runner.removesuffix("^out")))
        self.assertTrue(self.is_in_store(part["summary"]["source"]["@text"]))

    def test_the_app_needs_none_of_its_files_once_it_has_started(self):
        shutil.copytree(APPS, self.root / "apps")
        program = f"""import deploy, evaluation, remote, shutil
shutil.rmtree("{self.root}/apps")
assert remote.script_file("lock.sh")
assert evaluation.Flake(remote.read_hosts()).evaluate_vms(["web"])"""
        subprocess.run([sys.executable, "-c", program], env=os.environ | {"PYTHONPATH": f"{self.root}/apps"}, check=True)


class Metadata(FlakeTest):
    def test_a_flake_outside_git_is_frozen_without_the_optional_fields(self):
        wanted = Flake([self.host]).evaluate_vms(["web"])
        for fields in [["lastModified"], ["lastModified", "path"]]:
            with self.subTest(fields):
                self.write("flake/vms.nix", '{ web = "first"; }')
                self.edit_metadata(f"for field in {fields}: del metadata[field]")
                flake = Flake([self.host])
                self.write("flake/vms.nix", '{ web = "second"; }')
                self.assertEqual(flake.evaluate_vms(["web"]), wanted)

    def test_a_change_of_a_dirty_tree_is_noticed_by_its_fingerprint_alone(self):
        self.commit()
        self.write("flake/vms.nix", '{ web = "second"; }')
        # With lazy trees, Determinate Nix hashes only the changed files.
        self.edit_metadata('metadata["fingerprint"] = metadata["locked"].pop("narHash"); del metadata["path"]')
        flake = Flake([self.host])
        self.write("flake/vms.nix", '{ web = "third"; }')
        self.assertRaisesRegex(Failure, "has changed during", flake.evaluate_vms, ["web"])


class Mistakes(FlakeTest):
    def test_every_workstation_shows_the_mistake_in_a_flake(self):
        self.write("flake/vms.nix", '{ web = "first" }')
        self.program("ssh", "cat > /dev/null")
        for system in ["x86_64-linux", "aarch64-linux", "aarch64-darwin"]:
            with self.subTest(system):
                settings = {"NIX_CONFIG": f"{os.environ['NIX_CONFIG']}\nsystem = {system}"}
                done = subprocess.run([sys.executable, "-B", APPS / "deploy.py", "--dry-run"], env=os.environ | settings,
                                      capture_output=True, text=True, check=False)
                self.assertRegex(done.stderr, r"(?s)vms.nix:1.*error: cannot build the flake")
