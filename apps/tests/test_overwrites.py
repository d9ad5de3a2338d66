"""Which checkouts may change a deployed VM, with the real Git and Nix."""

import contextlib
import io
import os
import shutil
import subprocess
from pathlib import Path
from unittest import mock

from changes import describe_revisions
from checkout import Checkout, person
from evaluation import read_metadata
from history import History, Release, read_history
from local_host import LocalHostTest
from noted_releases import note_releases, recall_releases
from overwrites import catch_up_hint, refuse_overwrites, replaced_releases, show_uncommitted
from remote import Failure

CURRENT = {"vms": {"db": {"runners": ["2"]}, "web": {"runners": ["1"]}}}
OLDER_DB = {"vms": CURRENT["vms"] | {"db": {"runners": ["1"]}}}


def git(*arguments):
    command = ["git", "-c", "user.name=test", "-c", "user.email=", *arguments]
    return subprocess.check_output(command, text=True, stderr=subprocess.PIPE).strip()


def commit(name, *options):
    with Path(name).open("a") as file:
        file.write("edit\n")
    git("add", ".")
    git("commit", "-qm", name, *options)
    return git("rev-parse", "HEAD")


def release(revision, dirty=False):
    return {"revision": revision, "dirty": dirty, "person": "ann"}


def history_of(revision, dirty=False, diff=("change db: new runner",)):
    return History({"heads": [{"hash": "a", "diff": list(diff), "release": release(revision, dirty)}],
                    "releases": [{"vm": "db", "declared": release(revision, dirty), "running": []}]})


def checkout():
    metadata = read_metadata()
    assert metadata
    return Checkout(metadata)


def deploy(revision, new=OLDER_DB, current=CURRENT, accepted=()):
    refuse_overwrites(list(replaced_releases(history_of(revision), current, new)), checkout(), list(accepted))


class CheckoutTest(LocalHostTest):
    """Ann has deployed `self.deployed`. The current directory is Ben's clone from before that commit."""

    def setUp(self):
        super().setUp()
        os.environ["HOME"] = str(self.root)
        os.environ.pop("XDG_CACHE_HOME", None)
        os.environ["NIX_CONFIG"] = f"store = {self.root}/store\nbuild-users-group =\nsubstituters ="
        for directory in ["ann", "ann/cluster"]:
            self.write(f"{directory}/flake.nix", "{ outputs = _: { }; }")

        self.enterContext(contextlib.chdir(self.root / "ann"))
        git("init", "-q", "-b", "main")
        self.first = commit("web")
        git("clone", "-q", ".", "../ben")
        self.deployed = commit("db")
        os.chdir("../ben")

    def assert_refused(self, pattern="", **options):
        wanted = f"(?s)commit {self.deployed[:10]}, deployed by ann: this would .*{pattern}"
        self.assertRaisesRegex(Failure, wanted, deploy, self.deployed, **options)


class Histories(CheckoutTest):
    def test_a_commit_must_be_merged_and_not_only_fetched(self):
        commit("web")
        self.assert_refused("change db\nhint: pull or merge")
        git("fetch", "-q")
        self.assert_refused()
        git("merge", "-q", "--no-edit", "origin/main")
        deploy(self.deployed)

    def test_a_descendant_needs_no_reflog(self):
        os.chdir("../ann")
        commit("web")
        shutil.rmtree(".git/logs")
        deploy(self.deployed)
        deploy(self.deployed[:7])

    def test_amending_rebasing_and_resetting_need_no_flag(self):
        own = commit("web")
        amended = commit("web", "--amend")
        git("pull", "-q", "--rebase")
        rebased = git("rev-parse", "HEAD")
        git("reset", "-q", "--hard", self.first)
        for revision in [own, amended, rebased]:
            deploy(revision)

    def test_amending_needs_no_flag_after_the_reflog_has_expired(self):
        own = commit("web")
        git("reflog", "expire", "--expire=now", "--all")
        commit("web", "--amend")
        deploy(own)

    def test_a_dirty_tree_has_the_history_of_its_head(self):
        self.write("ben/web", "uncommitted")
        self.assertEqual([checkout().commit, checkout().is_dirty], [self.first, True])
        deploy(self.first)
        self.assert_refused()

    def test_a_worktree_has_its_own_reflog(self):
        os.chdir("../ann")
        git("worktree", "add", "-q", "-b", "topic", "../topic", self.first)
        os.chdir("../topic")
        self.assert_refused()
        own = commit("web")
        commit("web", "--amend")
        deploy(own)

    def test_a_flake_in_a_subdirectory_has_the_history_of_its_repository(self):
        os.chdir("cluster")
        self.assert_refused()
        git("pull", "-q")
        deploy(self.first)
        deploy(self.deployed)

    def test_a_shallow_clone_is_told_to_fetch_its_history(self):
        os.chdir("../ann")
        newest = commit("web")
        git("clone", "-q", "--depth=1", (self.root / "ann").as_uri(), "../ci")
        os.chdir("../ci")
        deploy(newest)
        self.assert_refused("`git fetch --unshallow`, and deploy again$")
        self.assertIn("--unshallow", catch_up_hint(history_of(self.deployed), checkout()))
        git("fetch", "-q", "--unshallow")
        deploy(self.deployed)

    def test_a_flake_outside_git_is_not_checked_but_a_new_repository_is(self):
        shutil.rmtree(".git")
        deploy(self.deployed)
        self.assertIsNone(catch_up_hint(history_of(self.deployed), checkout()))
        git("init", "-q")
        commit("other")
        self.assert_refused()

    def test_a_failure_of_git_is_no_permission(self):
        stale = checkout()
        self.program("git", "echo 'fatal: bad object' >&2; exit 128")
        self.assertRaisesRegex(Failure, "cannot read the history.*bad object", stale.lacks, self.deployed)


class Changes(CheckoutTest):
    def test_only_a_vm_that_changes_or_is_removed_counts(self):
        deploy(self.deployed, new={"vms": CURRENT["vms"] | {"web": {}, "mail": {}}})
        self.assert_refused("remove db", new={"vms": {"web": CURRENT["vms"]["web"]}})

    def test_every_vm_counts_if_no_host_has_the_current_manifest(self):
        self.assert_refused("change db", new=CURRENT, current=None)

    def test_a_vm_without_a_commit_is_not_checked(self):
        for revision in [None, "v1.2", "--all"]:
            deploy(revision)
        released = History({"heads": [{"hash": "a", "diff": ["remove web", "change db: new runner"]}]})
        refuse_overwrites(list(replaced_releases(released, {"vms": {}}, CURRENT)), checkout(), [])

    def test_a_removal_a_firewall_and_a_service_are_found_in_the_history_of_the_manifests(self):
        for line, new, words in [
            ("remove mail", {"vms": CURRENT["vms"] | {"mail": {}}}, "undo the removal of mail"),
            ("change the firewall of web: closes 22", CURRENT | {"firewalls": {"web": {}}}, "change the firewall of web"),
            ("remove service web: port 80", CURRENT | {"services": {"web": {}}}, "change the service of web"),
        ]:
            history = history_of(self.deployed, diff=[line])
            self.assertRaisesRegex(Failure, f"ann: this would {words}\n", refuse_overwrites,
                                   list(replaced_releases(history, CURRENT, new)), checkout(), [])
            refuse_overwrites(list(replaced_releases(history, CURRENT, CURRENT)), checkout(), [])

    def test_the_flag_covers_only_its_commit(self):
        self.assert_refused(f"add `--overwrite {self.deployed[:10]}`", accepted=[self.first])
        deploy(self.deployed, accepted=[self.deployed[:10]])
        deploy(self.deployed[:7], accepted=[self.deployed])

    def test_the_person_permits_nothing(self):
        git("config", "user.name", "ann")
        self.assert_refused()

    def test_the_uncommitted_changes_of_another_person_are_named(self):
        replaced = list(replaced_releases(history_of(self.first, dirty=True), CURRENT, OLDER_DB))

        def warning(user):
            git("config", "user.name", user)
            with contextlib.redirect_stdout(io.StringIO()) as output:
                authors = show_uncommitted(replaced, user)
            self.assertEqual(authors, ["ann"] if output.getvalue() else [])
            return output.getvalue()

        self.assertEqual(warning("ann"), "")
        self.assertIn("change db, which ann has deployed with uncommitted changes", warning("ben"))
        self.assertEqual(person("admin"), "ben as admin")

    def test_two_dirty_trees_of_one_commit_are_told_apart(self):
        self.write("ben/web", "uncommitted")
        short = self.first[:10]
        self.assertEqual(describe_revisions(Release(self.first, True, "ann"), checkout()),
                         f", from revision {short} with uncommitted changes by ann "
                         f"to {short} with the uncommitted changes in this checkout")


class Records(LocalHostTest):
    def test_a_release_that_a_restore_has_lost_is_recalled_while_its_vm_is_unchanged(self):
        def history(**db):
            return History({"releases": [{"vm": "db", "declared": db, "running": []}]})

        def recalled(current):
            restored = history()
            recall_releases([self.host], restored, current)
            return restored.declared["db"]

        self.enterContext(mock.patch("noted_releases.NOTED_RELEASES", str(self.root / "releases.json")))
        other_web = {"vms": CURRENT["vms"] | {"web": {"runners": ["2"]}}}
        of_ben = mock.Mock(commit="b" * 40, is_dirty=False)
        note_releases([self.host], history(revision="a" * 40, person="ann"), CURRENT, other_web, of_ben)
        self.assertEqual([recalled(other_web), recalled(OLDER_DB)], [Release("a" * 40, False, "ann"), Release()])

    def test_only_a_cluster_without_a_quorum_is_deployed_without_its_records(self):
        self.program("blixard", """echo '{"message": "timeout"}'; exit 1""")
        status = {"nodes": [{}], "cluster": {"quorum": True}}
        self.assertRaisesRegex(Failure, "cannot read who has deployed the VMs: timeout", read_history, self.host, status)
        with contextlib.redirect_stdout(io.StringIO()) as output:
            self.assertEqual(read_history(self.host, {"nodes": [{}]}).heads, [])
        self.assertIn("warning: cannot read", output.getvalue())
