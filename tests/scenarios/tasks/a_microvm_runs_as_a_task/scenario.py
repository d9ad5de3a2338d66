"""The runner of a microVM is a task like any other command: its console is the output, and it ends with its guest."""

# Typed at the guest's console, which forgets the first keys while it is opened.
KEYS = r"printf '%64s\necho answer $((6 * 7))\nreboot -f\n' > share/microvm/keys"
# A runner of the tests' whose guest has no tap, and nobody who watches it.
ALONE = r"""sed -i -e 's/-netdev tap[^ ]*/-netdev hubport,id=net0,hubid=0/' -e 's/-chardev socket[^ ]*//' \
  -e 's| 9< | < "${0%/*}/../share/microvm/keys" 9< |' bin/microvm-run"""

with subtest("it prints the guest's console, and ends once the guest does"):
    start_all()
    wait_for_cluster([alpha])
    own = alpha.succeed("ls -d /nix/store/*-microvm-qemu-web-0").strip()
    runner = add_changed_runner(alpha, own, f"{KEYS} && {ALONE}")
    said = alpha.succeed(f"blixard task run --name job --memory 300M --wait -- {runner}", timeout=MAX_WAIT)
    assert "answer 42" in said, said
    assert "done" in task(alpha, "task-1").split()

with subtest("its runner stays in the store until the task is over"):
    kept = alpha.succeed("ls /nix/var/nix/gcroots/blixard/earlier").split()
    assert runner.rpartition("/")[2] in kept, kept
    alpha.fail("ls /nix/var/nix/gcroots/blixard/task_1")
