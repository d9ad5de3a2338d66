"""The survey's command, with recorded hosts."""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import survey
from remote import Failure, Host, Unreachable
from test_facts import ADDRESS
from test_layouts import DETECTED, host

HARDWARE = Path("hardware-alpha.nix")


class Command(unittest.TestCase):
    def setUp(self):
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        self.output = self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.enterContext(contextlib.redirect_stderr(self.output))

    def run_survey(self, sections, *arguments, is_witness=False):
        def respond(target, *_):
            if target.name == "beta":
                raise Unreachable("beta: no route", "none")
            return "".join(f"\n@@ {name}\n{text}" for name, text in sections.items())

        hosts = [Host("alpha", ADDRESS, is_witness=is_witness), Host("beta", "203.0.113.6")]
        with (mock.patch("survey.read_hosts", return_value=hosts),
              mock.patch.object(Host, "run", respond), mock.patch("sys.argv", ["survey", *arguments])):
            survey.main()

    def test_a_host_that_is_down_can_be_skipped(self):
        with self.assertRaisesRegex(Failure, "^error: beta: no route\nhint: .*survey -- --skip beta"):
            self.run_survey(host())
        self.run_survey(host(), "--skip=beta")
        self.assertIn("beta: warning: the flake does not build", self.output.getvalue())
        for arguments in (["--skip=delta"], ["--skip=alpha", "--skip=beta"]):
            self.assertRaises(SystemExit, self.run_survey, host(), *arguments)

    def test_it_fails_until_the_line_of_a_gap_is_deleted(self):
        for _ in range(2):
            self.assertRaisesRegex(Failure, "hosts.alpha.modules", self.run_survey, host(crypttab="a"), "--skip=beta")
        HARDWARE.write_text("\n".join(line for line in HARDWARE.read_text().splitlines() if "crypttab" not in line))
        self.run_survey(host(crypttab="a"), "--skip=beta")

    def test_a_file_from_nixos_generate_config_is_kept_with_a_warning(self):
        HARDWARE.write_text(DETECTED)
        self.run_survey(host(crypttab="a"), "--skip=beta")
        self.assertEqual(HARDWARE.read_text(), DETECTED)
        self.assertRegex(self.output.getvalue(), "(?s)crypttab.*Before the next reboot")

    def test_only_a_witness_can_be_an_aarch64_vm_without_kvm(self):
        sections = host(architecture="aarch64", hypervisor="kvm", kvm="")
        self.assertRaisesRegex(Failure, "hosts.alpha.witness", self.run_survey, sections, "--skip=beta")
        self.run_survey(sections, "--skip=beta", is_witness=True)
        self.assertIn("remote builder", self.output.getvalue())
        self.assertNotRegex(self.output.getvalue(), "virtual machine|/dev/kvm")
