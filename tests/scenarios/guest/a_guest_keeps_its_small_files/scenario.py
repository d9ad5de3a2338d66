"""The small files that a guest saves, such as its host keys, are restored on another host."""

hosts = [alpha, beta]
DISK = "-drive id=saved,format=raw,file=.saved-files,if=none -device virtio-blk-device,drive=saved"


def inside(command):
    return alpha.succeed(f"blixard ssh db {command}", timeout=MAX_WAIT)


def start_saving():
    """The rig's guest has the same program as the module's guests, and runs it on request."""
    inside("'cat > /bin/saved-files' < /etc/saved-files.sh")
    inside("sh /bin/saved-files restore")


with subtest("a guest saves its key, and the cluster stores it"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    wanted = manifest(alpha)
    apply(alpha, wanted | {"vms": {}})
    wait_for("the VM to be gone", lambda: status(alpha)["vms"], lambda seen: not seen)
    # A full boot, with one more disk.
    saves = f"touch bin/blixard-saved-files && sed -i 's#-incoming file:[^ ]*#{DISK}#' bin/microvm-run"
    (runner,) = {add_changed_runner(host, wanted["vms"]["db"]["runners"][0], saves) for host in hosts}
    apply(alpha, wanted | {"vms": {"db": wanted["vms"]["db"] | {"runners": [runner]}}})
    before = wait_for_vm(hosts, "db-0")
    start_saving()
    inside("'mkdir /keys && echo hunter2 > /keys/host && sh /bin/saved-files save /keys /none'")
    before.wait_until_succeeds("journalctl --unit blixard | grep 'submitted the saved files of a guest.*Done'", timeout=30)

with subtest("the key is restored on another host"):
    alpha.succeed(f"blixard node drain {before.name}", timeout=MAX_WAIT)
    after = wait_for_vm(hosts, "db-0")
    assert after != before
    wait_for_answer(after, "db-0")  # its host then knows its address
    start_saving()
    assert inside("cat /keys/host") == "hunter2\n"

with subtest("oversized files are not saved, and this is reported"):
    too_much = "head -c 200000 /dev/urandom > /keys/large; sh /bin/saved-files save /keys"
    alpha.fail(f"blixard ssh db '{too_much}'", timeout=MAX_WAIT)
    wait_for("the problem", lambda: " ".join(status(alpha)["problems"]), lambda said: "are no longer saved" in said)
