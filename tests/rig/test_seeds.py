"""Tests which runs of a randomised scenario draw their seed."""

import unittest
from unittest import mock

from seeds import rounds_and_seed

DRAWN = 999


def chosen(**environment: str) -> tuple[int, int]:
    with mock.patch.dict("os.environ", environment, clear=True), mock.patch("random.randrange", return_value=DRAWN):
        return rounds_and_seed(rounds=2, seed=7)


class Seeds(unittest.TestCase):
    def test_only_a_longer_run_without_a_seed_draws_one(self) -> None:
        self.assertEqual(chosen(), (2, 7))
        self.assertEqual(chosen(BLIXARD_ROUNDS="3"), (3, DRAWN))
        self.assertEqual(chosen(BLIXARD_ROUNDS="3", BLIXARD_SEED="0"), (3, 0))
