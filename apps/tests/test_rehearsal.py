"""Which results of a rehearsal stop a deployment."""

import argparse
import contextlib
import io
from unittest import mock

import deploy
from local_host import LocalHostTest
from rehearsal import rehearse
from remote import Failure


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
        self.assertTrue(self.output.getvalue().endswith("more\nRehearsing db-0\ndb-0: \\x1b[2J\n"), self.output.getvalue())

    def test_any_other_status_is_a_warning_and_a_terminal_is_asked(self):
        for count, status in enumerate([1, 2, 3, 127], 1):
            self.rehearse(status)
            self.assertEqual(self.output.getvalue().count("was not rehearsed"), count)
        self.rehearse(3, answer="y\n")
        self.assertRaisesRegex(Failure, "cancelled", self.rehearse, 3, "\n")

    def test_a_failure_stops_the_deployment_before_any_switch(self):
        self.program("blixard", "exit 4")
        arguments = argparse.Namespace(dry_run=False, skip=[], boot=False, accept_loss=[], rehearse=True, timeout=1)
        steps = dict.fromkeys(["check_survey", "share_secret", "install", "report"], mock.DEFAULT)
        with mock.patch.multiple(deploy, build_and_copy=lambda *_, **__: {self.host: "/system"}, **steps,
                                 show_losses=lambda *_, **__: [], show_plan=lambda *_: [],
                                 find_member=lambda _: (self.host, {"nodes": [{"name": "alpha"}]})) as mocks:
            self.assertRaisesRegex(Failure, "has failed its rehearsal", deploy.deploy, [self.host], mock.Mock(), arguments)
        mocks["install"].assert_not_called()
