"""A VM starts only if its host has its secret files. No secret is written to a disk or a log."""

SECRET = "hunter2-of-alpha"


def db():
    return row(status(alpha)["vms"], "instance", "db-0")


def refusals():
    counted = alpha.execute("journalctl --unit 'blixard-*@db-0.service' | grep -c 'that the VM user can read it'")
    return int(counted[1])


with subtest("a VM whose host lacks a secret does not start, and the reason is reported"):
    start_all()
    wait_for_cluster([alpha])
    runner = alpha.succeed("ls -d /nix/store/*-microvm-qemu-db-0").strip()
    wants = "printf '#!/bin/sh\\n#: db-password /run/secrets/db-password\\n' > bin/blixard-credentials"
    runner = add_changed_runner(alpha, runner, wants)
    size = "--vcpus 1 --memory 96M --memory-overhead 256M --no-kvm"
    alpha.succeed(f"blixard vm create db --runner {runner} {size}")
    wait_for("the reason", db, lambda vm: "see `blixard logs db-0`" in (vm.get("reason") or ""))
    assert "that the VM user can read it" in alpha.succeed("blixard logs db-0")

with subtest("the VM starts once the host has the secret, and the guest can read it"):
    alpha.succeed(f"mkdir -m 751 /run/secrets && umask 077 && printf {SECRET} > /run/secrets/db-password")
    # A user who may create VMs chooses the runner, and must not gain access to root's files.
    before = refusals()
    wait_for("another start that is refused", refusals, lambda now: now > before)
    alpha.succeed("chown blixard-vm /run/secrets/db-password")
    wait_for_vm([alpha], "db-0")
    disk = alpha.succeed("blixard ssh db cat /sys/firmware/qemu_fw_cfg/by_name/opt/credentials/raw", timeout=MAX_WAIT)
    kind, secret, *rest = disk.split()
    assert kind == "blixard-credentials" and secret == "db-password" and len(rest) == 1, disk
    assert alpha.succeed(f"echo {rest[0]} | base64 --decode") == SECRET

with subtest("the secret is neither on a disk nor in the journal"):
    for text in (SECRET, rest[0]):
        assert alpha.execute(f"grep --recursive --quiet {text} /var/lib/blixard /nix/store")[0] != 0
        assert alpha.execute(f"journalctl --output cat | grep --quiet {text}")[0] != 0
