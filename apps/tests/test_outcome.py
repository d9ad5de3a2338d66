"""When a deployment counts as a success."""

import contextlib
import io
import json
import unittest
from types import SimpleNamespace
from unittest import mock

from outcome import errors_of, has_ended, report, wait_for_status
from remote import Failure

SUBJECT = {"kind": "instance", "name": "web-0"}


def conclude(current="own", state="running", update=None, error=None, vms=None, reason=None, held=None):
    """Reports on a cluster that had the same status before the deployment."""
    status = {
        "cluster": {"quorum": True},
        "nodes": [{"name": "alpha"}],
        "vms": [{"name": "web", "instance": "web-0", "state": state}],
        "updates": [{"vm": "web", "state": update, "reason": reason}] if update else [],
        "problemDetails": [{"code": error, "subject": SUBJECT, "severity": "error"}] if error else [],
    }
    if held:
        status["problemDetails"].append({"code": "update-held", "subject": held, "severity": "error", "hint": "ask for it"})
    responses = {"status": status, "manifest": {"heads": [{"hash": "own"}, {"hash": current}]},
                 "check-manifest": {"hash": "own"}}

    def run(_, script):
        return json.dumps(responses[script.partition("blixard")[2].split()[0]])

    host = SimpleNamespace(name="alpha", run=run, read=run)
    with contextlib.redirect_stdout(io.StringIO()), mock.patch("outcome.declared_path", lambda _: "/manifest"):
        report([host], errors_of(status), timeout=0, vms=vms)


class Outcomes(unittest.TestCase):
    def test_an_earlier_error_is_excused_unless_it_is_a_failed_update(self):
        conclude(error="backup-failed")
        self.assertRaisesRegex(Failure, "has failed", conclude, update="returned", error="update-rolled-back")

    def test_only_the_updates_of_the_deployed_vms_count(self):
        conclude(update="going", state="pending", vms=["db"])
        conclude(update="returned", error="update-rolled-back", vms=["db"])
        self.assertRaisesRegex(Failure, "has failed", conclude, update="returned", error="update-rolled-back", vms=["web"])

    def test_an_instance_must_start_unless_it_crashed_before(self):
        conclude(state="starting", error="instance-crash-loop")
        self.assertRaisesRegex(Failure, "not healthy", conclude, state="starting", error="instance-down")

    def test_an_update_must_finish_unless_it_waits_for_an_operator(self):
        conclude(update="on-restart")
        conclude(update="going", state="stopped")
        self.assertRaisesRegex(Failure, "still updating", conclude, update="going")

    def test_an_update_that_is_held_back_fails_once_the_other_vms_are_ready(self):
        conclude(update="waiting")
        self.assertRaisesRegex(Failure, "update of web waits", conclude, update="waiting", reason="it drops a volume")

        def has_ended_with(state):
            vms = [{"name": "web", "instance": "web-0", "state": "pending"},
                   {"name": "db", "instance": "db-0", "state": state}]
            status = {"cluster": {"quorum": True}, "nodes": [], "vms": vms,
                      "updates": [{"vm": "web", "state": "waiting", "reason": "it drops a volume"}],
                      "problemDetails": [{"code": "instance-pending", "subject": SUBJECT, "severity": "error"}]}
            return has_ended(status, [], set())

        self.assertEqual([has_ended_with("starting"), has_ended_with("running")], [False, True])

    def test_an_update_that_a_host_holds_fails_with_the_hint_of_its_problem(self):
        for subject in [SUBJECT, {"kind": "vm", "name": "web"}]:
            self.assertRaisesRegex(Failure, "web waits\nhint: ask for it", conclude, update="waiting", held=subject)
            conclude(update="waiting", held=subject, vms=["db"])

    def test_a_rollback_by_an_operator_does_not_end_the_wait_for_other_vms(self):
        vms = [{"name": "web", "instance": "web-0", "state": "running"},
               {"name": "db", "instance": "db-0", "state": "starting"}]
        status = {"cluster": {"quorum": True}, "nodes": [], "vms": vms, "updates": [{"vm": "web", "state": "returned"}]}
        self.assertFalse(has_ended(status, [], set()))
        failure = {"code": "update-rolled-back", "subject": SUBJECT, "severity": "error"}
        self.assertTrue(has_ended(status | {"problemDetails": [failure]}, [], set()))

    def test_the_manifest_of_the_hosts_must_be_current(self):
        self.assertRaisesRegex(Failure, "another manifest", conclude, current="other")

    def test_the_timeout_counts_from_the_last_progress_of_a_snapshot_before_a_start(self):
        def seconds_waited(state):
            slept = []

            def read_status(_):
                job = {"id": "a", "operation": "snapshot", "instance": "db-0",
                       "progress": {"doneBytes": min(sum(slept), 100)}}
                return {"vms": [{"instance": "db-0", "state": state}], "volumeJobs": [job]}

            clock = SimpleNamespace(monotonic=lambda: sum(slept), sleep=slept.append)
            with (mock.patch.multiple("outcome", time=clock, read_status=read_status),
                  contextlib.redirect_stdout(io.StringIO())):
                wait_for_status(None, lambda _: False, timeout=10)
            return sum(slept)

        self.assertEqual([seconds_waited("starting"), seconds_waited("running")], [110, 10])
