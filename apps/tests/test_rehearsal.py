"""Which results of a rehearsal stop a deployment."""

import contextlib
import io
import json
import os
from unittest import mock

import deploy
from local_host import LocalHostTest
from rehearsal import rehearse, show_rehearsal
from remote import Failure, Host


class Rehearsals(LocalHostTest):
    def setUp(self):
        super().setUp()
        self.output = self.enterContext(contextlib.redirect_stdout(io.StringIO()))

    def rehearse(self, status, answer=None):
        self.program("blixard", rf"printf 'the plan\n\nRehearsing db-0\ndb-0: \033[2J\n'; exit {status}")
        stdin = mock.Mock(isatty=lambda: answer is not None, readline=lambda: answer)
        with mock.patch.multiple("sys", stdin=stdin, stderr=self.output):
            rehearse(self.host, "/system", is_dry_run=False)

    def test_a_passed_rehearsal_shows_only_its_results(self):
        self.rehearse(0, answer="n")
        self.assertTrue(self.output.getvalue().endswith("twice\nRehearsing db-0\ndb-0: \\x1b[2J\n"), self.output.getvalue())

    def test_each_line_is_shown_before_the_rehearsal_ends(self):
        fifo = self.root / "seen"
        os.mkfifo(fifo)
        self.program("blixard", f"echo Rehearsing db-0; echo booting >&2; timeout 30 cat {fifo}")
        with mock.patch("builtins.print", lambda line, **_: line == "booting" and fifo.write_text("")):
            self.assertEqual(show_rehearsal(self.host, "/system"), "0")

    def test_an_error_before_the_rehearsal_is_shown_and_a_lost_connection_is_a_failure(self):
        self.program("blixard", "echo error: no quorum >&2; exit 1")
        self.assertEqual((show_rehearsal(self.host, "/system"), self.output.getvalue()), ("1", "error: no quorum\n"))
        self.program("ssh", "echo reset >&2; exit 255")
        self.assertRaisesRegex(Failure, "cannot rehearse the update: reset", show_rehearsal, self.host, "/system")

    def test_a_terminal_is_asked_about_a_directory_that_any_host_finds_unused(self):
        plan = json.dumps({"unusedDirectories": [{"instance": "db-0", "path": "/var/lib/postgresql/16"}]})
        self.program("blixard", f"case $2 in /pinned/*) echo '{plan}';; /old/*) echo {{}};; *) exit 1;; esac")
        systems = {Host(name, "192.0.2.1"): f"/{name}" for name in ["down", "old", "pinned"]}
        arguments = deploy.argument_parser().parse_args([])
        steps = dict.fromkeys(["check_survey", "share_secret", "install", "report", "copy_systems"], mock.DEFAULT)
        with (
            mock.patch.multiple(deploy, build_systems=lambda *_: systems, **steps,
                                show_losses=lambda *_, **__: [], show_plan=lambda *_: [],
                                find_member=lambda hosts: (hosts[0], {"nodes": [{"name": "old"}]})) as mocks,
            mock.patch.multiple("sys", stdin=mock.Mock(isatty=lambda: True, readline=lambda: "n"), stderr=self.output),
        ):
            self.assertRaisesRegex(Failure, "cancelled", deploy.deploy, list(systems), mock.Mock(), mock.Mock(), arguments)
        self.assertIn("db would leave the data in /var/lib/postgresql/16 behind; nothing holds", self.output.getvalue())
        self.assertIn("Deploy db anyway? [y/N]", self.output.getvalue())
        mocks["install"].assert_not_called()

        deploy.show_unused_directories({self.host: "/pinned/manifest"}, {"cluster": {"featureLevel": 12}})
        self.assertIn("behind; its update waits for `blixard vm update db`", self.output.getvalue())

    def test_an_error_stops_the_deployment_also_without_a_terminal(self):
        for status in [1, 2, 127, 137]:
            self.assertRaisesRegex(Failure, f"exited with status {status};", self.rehearse, status)

    def test_a_vm_that_cannot_be_rehearsed_is_a_warning_and_a_terminal_is_asked(self):
        self.rehearse(3)
        self.assertIn("was not rehearsed", self.output.getvalue())
        self.rehearse(3, answer="y\n")
        self.assertRaisesRegex(Failure, "cancelled", self.rehearse, 3, "\n")

    def test_a_failure_stops_the_deployment_before_any_switch(self):
        self.program("blixard", "exit 4")
        arguments = deploy.argument_parser().parse_args(["--rehearse"])
        steps = dict.fromkeys(["check_survey", "share_secret", "install", "report", "copy_systems"], mock.DEFAULT)
        with mock.patch.multiple(deploy, build_systems=lambda *_: {self.host: "/system"}, **steps,
                                 show_losses=lambda *_, **__: [], show_plan=lambda *_: [],
                                 find_member=lambda _: (self.host, {"nodes": [{"name": "alpha"}]})) as mocks:
            self.assertRaisesRegex(Failure, "has failed its rehearsal",
                                   deploy.deploy, [self.host], mock.Mock(), mock.Mock(), arguments)
        mocks["install"].assert_not_called()
