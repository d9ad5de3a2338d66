"""What `deploy --vm` refuses, and how a plan describes a new runner."""

import json
import unittest
from collections import defaultdict
from unittest import mock

import changes
import vm_deployment
from amendment import amend
from local_host import LocalHostTest
from remote import Failure, Host

SUMMARY = {"needs": ["network:backend"], "host": None}
MANIFEST = {"version": 1, "services": {"web": {}}, "vms": {"web": {"runners": ["old"]}, "db": {"runners": ["db"]}}}
DEPLOYED = {"modulesHash": "a", "summaries": {"web": SUMMARY, "db": SUMMARY}}


def amended(runner="new", summary=None, **source):
    part = {"entry": {"runners": [runner]}, "summary": SUMMARY | (summary or {})}
    defaults = {"modulesHash": "a", "names": ["db", "web"], "clusterSettings": {"version": 1}, "parts": {"web": part}}
    return amend(MANIFEST, DEPLOYED, defaults | source, ["web"])


class Amendments(unittest.TestCase):
    def test_only_the_entry_changes(self):
        self.assertEqual(amended(), MANIFEST | {"vms": {"web": {"runners": ["new"]}, "db": {"runners": ["db"]}}})

    def test_each_refusal_names_its_cause(self):
        for cause, change in {
            "another version of Blixard": {"modulesHash": "b"},
            "does not declare web": {"names": ["db"]},
            "have changed: networks": {"clusterSettings": {"version": 1, "networks": {}}},
            "web: pinned host, share /srv, network backend": {"summary": {"host": "alpha", "needs": ["directory:/srv"]}},
            "web: somethingNew": {"summary": {"somethingNew": 1}},
            "have the runner db": {"runner": "db"},
        }.items():
            with self.subTest(cause):
                self.assertRaisesRegex(Failure, cause, amended, **change)

    def test_a_runner_goes_to_every_host_that_could_run_it(self):
        hosts = [Host("alpha", ""), Host("beta", ""), Host("gamma", "", is_witness=True)]
        vms = {"web": {}, "nas": {"host": "beta"}}
        self.assertEqual([list(vm_deployment.runnable(host, vms)) for host in hosts], [["web"], ["web", "nas"], []])


class Systems(LocalHostTest):
    def test_the_hosts_must_have_one_manifest_now_and_after_a_reboot(self):
        self.enterContext(mock.patch.multiple(
            vm_deployment, MANIFEST="manifest.json", SUMMARIES="summaries.json", BOOT_DEFAULT="boot/"))
        self.program("ssh", f'for login; do case $login in *@*) cd "{self.root}/${{login#*@}}" ;; esac; done; exec sh -eu')
        hosts = [Host(name, name) for name in ["alpha", "beta"]]
        for host in hosts:
            self.write(f"{host.name}/manifest.json", json.dumps(MANIFEST))
            self.write(f"{host.name}/summaries.json", json.dumps(DEPLOYED))
        self.assertEqual(vm_deployment.read_system(hosts), (MANIFEST, DEPLOYED))

        self.write("beta/boot/manifest.json", "{}")
        self.assertRaisesRegex(Failure, "beta: its boot default", vm_deployment.read_system, hosts)
        self.write("beta/manifest.json", "{}")
        self.assertRaisesRegex(Failure, "alpha and beta declare different", vm_deployment.read_system, hosts)


class Changes(LocalHostTest):
    def compare(self, old, new):
        """Returns the lines about packages, for two closures with these names."""
        for runner, names in {"old": old, "new": new}.items():
            self.write(runner, "".join(f"/nix/store/{runner[0] * 32}-{name}\n" for name in names.split()))
        self.program("nix-store", f'[ "$1" = --check-validity ] || cat "{self.root}/$3"')
        self.program("nix", "exit 1")
        return changes.compare([self.host], "old", "new")[:-1]

    def test_only_versions_are_shown_of_the_closures(self):
        old = "caddy-2.8.4 etc glibc-2.42-47 glibc-2.42-47-bin openssl-3.0.1 openssl-3.5.0 util-linux-2.41-lib zlib-1.3"
        new = ("caddy-2.9.1 etc-nginx.conf glibc-2.42-50 glibc-2.42-50-bin openssl-3.5.0 python3.13-six-1.17.0 redis-8.0 "
               "redis-7.2 unit--.slice unit-new.service util-linux-2.41-bin zlib-1.3")
        self.assertEqual(self.compare(old, new), [
            "caddy: 2.8.4 → 2.9.1", "glibc: 2.42-47 → 2.42-50", "openssl: 3.0.1 → none", "python3.13-six: none → 1.17.0",
            "redis: none → 7.2, 8.0"])

    def test_a_long_list_of_packages_is_cut(self):
        lines = self.compare("etc", " ".join(f"package{number}-1.0" for number in range(changes.MAX_LISTED + 3)))
        self.assertEqual(lines[changes.MAX_LISTED:],
                         ["and 3 more packages; on alpha, run `nix store diff-closures old new`"])

    def test_a_drop_in_and_a_link_belong_to_their_unit(self):
        old = "1  ./caddy.service\n2  ./caddy.service.d/overrides.conf\n3  ./cron.service\n4  ./old.timer\n5  ./ssh.service"
        new = ("1  ./caddy.service\n6  ./caddy.service.d/overrides.conf\n3  ./cron.service\n"
               "3  ./multi-user.target.wants/cron.service\n7  ./redis.service\n5  ./ssh.service")
        self.assertEqual(changes.unit_changes(defaultdict(str, units=old), defaultdict(str, units=new)),
                         ["new units: redis.service", "changed units: caddy.service, cron.service",
                          "removed units: old.timer"])
