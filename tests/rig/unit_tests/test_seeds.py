"""Tests where the seed of a randomised scenario comes from."""

import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from suite.seeds import rounds_and_seed, seed_of_source

DRAWN = 999
OF_SOURCE = 7


def chosen(**environment: str) -> tuple[int, int]:
    with (mock.patch.dict("os.environ", environment, clear=True), mock.patch("random.randrange", return_value=DRAWN),
          mock.patch("suite.seeds.seed_of_source", return_value=OF_SOURCE)):
        return rounds_and_seed(rounds=2)


def seed_after_commit(root: Path, changed: str) -> int:
    (root / changed).touch()
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    for command in (["init"], ["add", changed], [*identity, "commit", "--message", changed]):
        subprocess.run(["git", *command], cwd=root, capture_output=True, check=True)
    return seed_of_source(root)


class Seeds(unittest.TestCase):
    def test_only_a_longer_run_without_a_seed_draws_one(self) -> None:
        self.assertEqual(chosen(), (2, OF_SOURCE))
        self.assertEqual(chosen(BLIXARD_ROUNDS="3"), (3, DRAWN))
        self.assertEqual(chosen(BLIXARD_ROUNDS="3", BLIXARD_SEED="0"), (3, 0))

    def test_only_a_commit_that_changes_the_agent_changes_the_seed(self) -> None:
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (root / "agent").mkdir()
        first = seed_after_commit(root, "agent/one")
        self.assertEqual(seed_after_commit(root, "README.md"), first)
        self.assertNotEqual(seed_after_commit(root, "agent/two"), first)
