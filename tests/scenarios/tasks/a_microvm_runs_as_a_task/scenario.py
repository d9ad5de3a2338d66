"""A microVM runner is a task like any other command. Its console is the output, and it exits with its guest."""

# Input for the guest's console, which drops the first keys while it opens.
KEYS = r"printf '%64s\necho answer $((6 * 7))\nreboot -f\n' > share/microvm/keys"
# A test runner whose guest has no tap and no observer.
ALONE = r"""sed -i -e 's/-netdev tap[^ ]*/-netdev hubport,id=net0,hubid=0/' -e 's/-chardev socket[^ ]* -mon [^ ]*//' \
  -e 's| -incoming | < "${0%/*}/../share/microvm/keys" -incoming |' bin/microvm-run"""

with subtest("the task prints the guest's console, and exits with the guest"):
    start_all()
    wait_for_cluster([alpha])
    own = alpha.succeed("ls -d /nix/store/*-microvm-qemu-web-0").strip()
    runner = add_changed_runner(alpha, own, f"{KEYS} && {ALONE}")
    said = alpha.succeed(f"blixard task run --name job --memory 300M --wait -- {runner}", timeout=MAX_WAIT)
    assert "answer 42" in said, said
    assert "done" in task(alpha, "task-1").split()

with subtest("the runner stays in the store until the task has finished"):
    # The host removes the task's root only after the cluster has recorded its end.
    alpha.wait_until_succeeds("test ! -L /nix/var/nix/gcroots/blixard/task_1")
    kept = alpha.succeed("ls /nix/var/nix/gcroots/blixard/earlier").split()
    assert runner.rpartition("/")[2] in kept, kept
