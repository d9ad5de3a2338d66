"""Tests the format of tests/rendered and the detection of stale files. Requires neither root nor Nix."""

import re
import tempfile
import unittest
from pathlib import Path

from nixos.staleness import SHARED, changed, nodes_files, scenario_checksum, shared_checksums
from programs import without_store_paths
from rendered_files import DIRECTORY, Table, json_text, load, names, pack, unpack


def host(name: str, manifest: Table | None, **labels: str) -> Table:
    return {"config": {"node": {"name": name, "role": "auto", "labels": labels}}, "manifest": manifest, "units": {}}

OPTIONS = "docs/reference/options.md"


class Packing(unittest.TestCase):
    def test_equal_values_are_stored_once(self) -> None:
        hosts = {"a": host("a", {"version": 1}), "b": host("b", {"version": 1}, zone="z")}
        packed = pack(hosts)
        self.assertEqual(packed["hosts"]["a"], {"config": {"node": {"name": "a"}}})
        self.assertEqual(unpack(packed), hosts)

    def test_different_manifests_are_not_split(self) -> None:
        for other in ({"version": 1, "vms": {"web": {}}}, None):
            hosts = {"a": host("a", {"version": 1, "vms": {}}), "b": host("b", other)}
            packed = pack(hosts)
            self.assertEqual([packed["hosts"][name]["manifest"] for name in hosts], [hosts["a"]["manifest"], other])
            self.assertEqual(unpack(packed), hosts)


class Units(unittest.TestCase):
    def test_a_path_keeps_its_packages_and_an_unknown_one_is_refused(self) -> None:
        store = f"/nix/store/{'a' * 32}"
        nix = f"{store}-nix-2.34.1"
        unit = f'Environment="PATH={nix}/bin:/run/sw/bin:{nix}/sbin"\nExecStart={store}-bash/bin/sh'
        expected = 'Environment="PATH=/usr/lib/nixpkgs/nix/bin:/run/sw/bin"\nExecStart=/usr/bin/sh'
        self.assertEqual(without_store_paths(unit), expected)
        self.assertRaisesRegex(ValueError, "gawk", without_store_paths, f"PATH={store}-gawk-5/bin")

    def test_a_drop_in_replaces_no_variable_of_its_template(self) -> None:
        def variables(text: str) -> set[str]:
            return set(re.findall(r'^Environment="(\w+)=', text, re.MULTILINE))

        units = {name: text for scenario in names() for host in load(scenario).values() for name, text in host.units.items()}
        drop_ins = {name: text for name, text in units.items() if name.endswith(".conf")}
        self.assertTrue(drop_ins)
        for name, text in drop_ins.items():
            template = (DIRECTORY.parent / f"units/{name.partition('@')[0]}@.service").read_text()
            self.assertEqual(variables(text) & variables(template), set(), name)


class Staleness(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        self.write("tests/scenarios/guest/one/nodes.nix", "[ ../../../lib/tick.nix ../../../../modules/guest.nix ]")
        self.write("tests/scenarios/guest/two/nodes.nix", "{ }")
        for file in ("modules/guest.nix", "tests/lib/tick.nix", "tests/rendered/units/a.service", OPTIONS):
            self.write(file, "original")
        for name, nodes in nodes_files(self.root).items():
            packed = pack({"a": host("a", None)})
            packed["sha256"] = scenario_checksum(self.root, nodes, packed)
            self.write(f"tests/rendered/scenarios/{name}.json", json_text(packed))
        checksums = shared_checksums(self.root, self.root / "tests/rendered", self.root / OPTIONS)
        self.write(f"tests/rendered/{SHARED}", checksums)
        self.assertEqual(changed(self.root), [])

    def write(self, file: str, text: str) -> None:
        (self.root / file).parent.mkdir(parents=True, exist_ok=True)
        (self.root / file).write_text(text)

    def test_a_changed_shared_file_affects_no_scenario(self) -> None:
        files = [OPTIONS, "modules/guest.nix", "modules/host/new.nix", "tests/rendered/units/a.service"]
        for file in files:
            self.write(file, "changed")
        self.assertEqual(changed(self.root), files)

    def test_a_changed_scenario_affects_only_itself(self) -> None:
        self.write("tests/scenarios/guest/two/nodes.nix", "changed")
        self.assertEqual(changed(self.root), ["scenario two"])

    def test_a_changed_import_affects_the_scenarios_that_use_it(self) -> None:
        self.write("tests/lib/tick.nix", "changed")
        self.assertEqual(changed(self.root), ["scenario one"])

    def test_added_and_removed_scenarios_are_detected(self) -> None:
        self.write("tests/scenarios/tasks/three/nodes.nix", "{ }")
        (self.root / "tests/scenarios/guest/two/nodes.nix").unlink()
        self.assertEqual(changed(self.root), ["scenario three", "scenario two"])

    def test_an_edited_output_is_detected(self) -> None:
        output = self.root / "tests/rendered/scenarios/one.json"
        output.write_text(output.read_text().replace("auto", "worker"))
        self.write("tests/rendered/scenarios/two.json", "not JSON")
        self.assertEqual(changed(self.root), ["scenario one", "scenario two"])
