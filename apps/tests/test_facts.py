"""The facts of hosts that the rig cannot provide."""

import json
import re
import unittest
from pathlib import Path

from facts import Survey

ADDRESS = "203.0.113.5"


def link(name, *addresses, kind=None, **fields):
    info = [{"family": "inet", "scope": "global", "prefixlen": 24} | address for address in addresses]
    return {"ifname": name, "link_type": "ether", "address": "02:00:00:00:00:01", "mtu": 1500, "addr_info": info,
            "linkinfo": {"info_kind": kind}} | fields


def sections_of(links=(), routes4=(), routes6=(), **texts):
    """Returns every section that survey.sh prints."""
    names = re.findall(r"^section ([\w-]+)", (Path(__file__).parents[1] / "survey.sh").read_text(), re.MULTILINE)
    sections = dict.fromkeys(names, "") | dict.fromkeys(["cpus", "disk-mib", "memory-kib", "ssh-port"], "22")
    sections |= {"links": json.dumps(links), "routes4": json.dumps(routes4), "routes6": json.dumps(routes6)}
    return sections | {"release": "26.05"} | {key.replace("_", "-"): text for key, text in texts.items()}


def survey(*network, **texts):
    found = Survey(sections_of(*network, **texts), ADDRESS)
    return found.facts(), "\n".join(found.findings.warnings + [f"gap: {gap}" for gap in found.findings.gaps])


class Facts(unittest.TestCase):
    def test_a_rented_server_keeps_its_lease_and_its_gateways_outside_the_subnet(self):
        six = {"family": "inet6", "prefixlen": 64}
        facts, notes = survey(
            [link("eth0", {"local": ADDRESS, "prefixlen": 32, "dynamic": True}, six | {"local": "2001:db8::2"},
                  six | {"local": "2001:db8::77", "dynamic": True}, {"local": "203.0.113.9", "label": "blixard-float"}),
             link("docker0", {"local": "172.17.0.1"}, kind="bridge"), link("veth1", kind="veth", master="docker0")],
            [{"dst": "default", "gateway": "172.31.1.1", "dev": "eth0", "protocol": "dhcp"}],
            [{"dst": "default", "gateway": "fe80::1", "dev": "eth0"}, {"dst": "fd00::/64", "dev": "eth0", "protocol": "ra"}])
        (kept,) = facts["links"]
        self.assertEqual(kept["addresses"], [{"Address": f"{ADDRESS}/32"}, {"Address": "2001:db8::2/64"}])
        self.assertEqual(kept["routes"], [{"Destination": "0.0.0.0/0", "Gateway": "172.31.1.1", "GatewayOnLink": True},
                                          {"Destination": "::/0", "Gateway": "fe80::1", "GatewayOnLink": True}])
        self.assertRegex(notes, f"{ADDRESS} becomes static.*\n.*docker0")

    def test_an_uplink_that_cannot_be_reproduced_is_left_to_the_operator(self):
        own = {"local": ADDRESS}
        default = [{"dst": "default", "gateway": "10.0.0.1", "dev": "wlan0"}]
        for links in ([link("bond0", own, kind="bond")], [link("eth0", own), link("wlan0", {"local": "10.0.0.2"})],
                      [link("br0", own, kind="bridge"), link("a", master="br0"), link("b", master="br0")]):
            self.assertIsNone(survey(links, default, wireless="wlan0")[0]["links"])

    def test_no_routing_is_dropped_in_silence(self):
        links = [link("eth0", {"local": ADDRESS})]
        self.assertIsNone(survey(links, [{"dst": "default", "nexthops": []}])[0]["links"])
        self.assertIn("gap: its route to default", survey(links, [{"dst": "default", "nexthops": []}])[1])
        routes = [{"dst": "10.1.0.0/16", "dev": "eth0", "prefsrc": ADDRESS, "metrics": [{"mtu": 1400}]},
                  {"dst": "10.2.0.0/16", "type": "blackhole"}]
        facts, notes = survey(links, routes, rules="9:\tfrom all lookup 7")
        self.assertEqual(facts["links"][0]["routes"],
                         [{"Destination": "10.1.0.0/16", "PreferredSource": ADDRESS, "MTUBytes": "1400"}])
        self.assertRegex(notes, "blackhole.*\n.*lookup 7")

    def test_the_active_boot_loader_counts_and_not_its_predecessor(self):
        def loader(installer, state):
            return survey(boot_installer=installer, grub_state=state, esp="/efi")[0]["bootLoader"]

        mirrored = "grub\n2.12\nno\n/dev/sda,/dev/sdb\n/boot\n{}"
        self.assertEqual(loader("install-grub", mirrored)["grub"]["devices"], ["/dev/sda", "/dev/sdb"])
        self.assertTrue(loader("install-grub", "grub\n2.12\nonly\nnodev\n/boot\n{}")["grub"]["efiInstallAsRemovable"])
        self.assertEqual(loader("install-systemd-boot", mirrored)["efi"], {"efiSysMountPoint": "/efi"})
        self.assertIsNone(loader("", mirrored))

    def test_an_assumed_state_version_and_removed_users_are_noted(self):
        facts, notes = survey(state_versions='system.stateVersion = "23.11";\nsystem.stateVersion = "24.05";',
                              users="root ada nixbld1", passwd="root:0\nada:1000\nnixbld1:30001")
        self.assertEqual(facts["stateVersion"], "26.05")
        self.assertRegex(notes, "(?s)declares them: ada\n.*stateVersion")

    def test_no_resolver_is_kept_that_the_deployment_removes(self):
        routes = {"100.100.100.100": "vpn0", "9.9.9.9": "vpn0", ADDRESS: "lo", "10.0.0.1": "eth0"}
        facts, notes = survey([link("eth0", {"local": ADDRESS}), link("vpn0", {"local": "100.64.0.7"}, kind="tun")],
                              resolvers="\n".join(f"nameserver {server}" for server in [*routes, "bad"]),
                              resolver_routes="\n".join(f"{to} {to} dev {name} uid 0" for to, name in routes.items()))
        self.assertEqual(facts["nameservers"], ["9.9.9.9", "10.0.0.1"])
        self.assertIn("100.100.100.100, which is behind vpn0", notes)

    def test_a_second_network_or_source_routing_is_a_gap(self):
        main = link("eth0", {"local": ADDRESS})
        self.assertIn("gap: san", survey([main, link("san", {"local": "10.0.0.2"}, kind="vlan")])[1])
        self.assertIn("not keep the interface san", survey([main, link("san", kind="vlan")])[1])
        self.assertIn("gap: it routes by source", survey([main], rules="9:\tfrom 10.0.0.2 lookup 7")[1])

    def test_a_bridge_without_an_address_is_not_dropped_in_silence(self):
        links = [link("eth0", {"local": ADDRESS}), link("dmz", kind="bridge"), link("eth1", master="dmz")]
        self.assertIn("not keep the interface dmz", survey(links)[1])

    def test_a_route_does_not_wait_for_a_source_address_that_is_dropped(self):
        links = [link("eth0", {"local": ADDRESS}), link("dummy0", {"local": "10.9.9.9"}, kind="dummy")]
        routes = [{"dst": "default", "gateway": "10.0.0.1", "dev": "eth0", "prefsrc": "10.9.9.9"}]
        self.assertRegex(survey(links, routes)[1], "gap: .*10.9.9.9")

    def test_a_bridge_may_have_containers_but_no_vlan_filter(self):
        bridge = link("br0", {"local": ADDRESS}, kind="bridge")
        links = [bridge, link("eth0", master="br0"), link("vb-a", kind="veth", master="br0")]
        self.assertEqual(survey(links)[0]["links"][0]["interface"], "eth0")
        bridge["linkinfo"]["info_data"] = {"vlan_filtering": 1}
        self.assertIsNone(survey(links)[0]["links"])

    def test_mirrored_grub_keeps_each_boot_directory(self):
        def config(path):
            values = dict.fromkeys(["bootPath", "efiSysMountPoint", "bootloaderId"], f'<string value="{path}" />')
            values |= dict.fromkeys(["efiSupport", "efiInstallAsRemovable", "canTouchEfiVariables"],
                                    '<bool value="false" />')
            values |= {"devices": "<list />", "users": '<attrs><attr name="a"><null /></attr></attrs>'}
            values |= dict.fromkeys(["extraEntries", "extraPrepareConfig"], '<string value="/nix/store/a" />')
            attributes = "".join(f'<attr name="{name}">{value}</attr>' for name, value in values.items())
            return f"<?xml version='1.0'?>\n<expr><attrs>{attributes}</attrs></expr>\n"

        facts, notes = survey(boot_installer="install-grub", grub_configs=config("/boot0") + config("/boot1"))
        self.assertEqual([boot["path"] for boot in facts["bootLoader"]["grub"]["mirroredBoots"]], ["/boot0", "/boot1"])
        self.assertRegex(notes, "gap: .*extraEntries\ngap: .*users\ngap: .*extraPrepareConfig")
