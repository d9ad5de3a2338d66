"""The facts of hosts that the rig cannot provide."""

import json
import unittest

from facts import Survey

ADDRESS = "203.0.113.5"


def link(name, *addresses, kind=None, **fields):
    info = [{"family": "inet", "scope": "global", "prefixlen": 24} | address for address in addresses]
    return {"ifname": name, "link_type": "ether", "address": "02:00:00:00:00:01", "mtu": 1500, "addr_info": info,
            "linkinfo": {"info_kind": kind}} | fields


def survey(links=(), routes4=(), routes6=(), **texts):
    empty = "rules wireless resolvers host-id boot-installer grub-state grub-entries esp state-versions users passwd"
    sections = dict.fromkeys(empty.split(), "") | dict.fromkeys(["cpus", "disk-mib", "memory-kib", "ssh-port"], "22")
    sections |= {"links": json.dumps(links), "routes4": json.dumps(routes4), "routes6": json.dumps(routes6)}
    found = Survey(sections | {"release": "26.05"} | {key.replace("_", "-"): text for key, text in texts.items()}, ADDRESS)
    return found.facts(), "\n".join(found.notes)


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
        routes = [{"dst": "10.1.0.0/16", "dev": "eth0", "prefsrc": ADDRESS, "metrics": [{"mtu": 1400}]},
                  {"dst": "10.2.0.0/16", "type": "blackhole"}]
        facts, notes = survey(links, routes, rules="9:\tfrom 10.0.0.2 lookup 7")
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
