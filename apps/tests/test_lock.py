"""Which of two deployments may change a host."""

from unittest import mock

from local_host import LocalHostTest
from lock import Locks
from remote import Failure


class Leases(LocalHostTest):
    def setUp(self):
        super().setUp()
        self.file = self.root / "lock"
        self.enterContext(mock.patch.multiple("lock", FILE=str(self.file), LEASE_SECONDS=3600))
        self.first = Locks(self.root)
        self.addCleanup(self.first.close)
        self.first.acquire(self.host)

    def deploy_from(self, directory):
        locks = Locks(directory)
        try:
            locks.acquire(self.host)
        finally:
            locks.close()

    def expire(self):
        self.file.write_text(f"{self.file.read_text().split()[0]} 0 laptop\n")

    def test_a_renewed_lease_excludes_another_workstation(self):
        self.expire()
        self.first.check(self.host)
        self.assertRaisesRegex(Failure, "another deployment is running, by process", self.deploy_from, self.root / "bin")
        self.first.check(self.host)

    def test_an_expired_lease_that_was_taken_is_lost_for_good(self):
        self.expire()
        self.deploy_from(self.root / "bin")
        self.assertRaisesRegex(Failure, "taken over", self.first.check, self.host)

    def test_the_successor_of_a_killed_deployment_takes_and_releases_its_lease(self):
        self.deploy_from(self.root)
        self.deploy_from(self.root / "bin")
