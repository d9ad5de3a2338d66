"""The small files that a guest saves, such as its host keys, are there again on another host."""

hosts = [alpha, beta]
DISK = "-drive id=saved,format=raw,file=.saved-files,if=none -device virtio-blk-device,drive=saved"


def inside(command):
    return alpha.succeed(f"blixard ssh db {command}", timeout=MAX_WAIT)


def start_saving():
    """The guest of the rig has the program of the module's guests, and runs it when it is told to."""
    inside("'cat > /bin/saved-files' < /etc/saved-files.sh")
    inside("sh /bin/saved-files restore")


with subtest("a guest saves its key, and the cluster has it"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    wanted = manifest(alpha)
    apply(alpha, wanted | {"vms": {}})
    wait_for("the VM to be gone", lambda: status(alpha)["vms"], lambda seen: not seen)
    # Its own boot, with one more disk.
    saves = f"touch bin/blixard-saved-files && sed -i 's#-incoming fd:9 9< [^ ]*#{DISK}#' bin/microvm-run"
    (runner,) = {add_changed_runner(host, wanted["vms"]["db"]["runners"][0], saves) for host in hosts}
    apply(alpha, wanted | {"vms": {"db": wanted["vms"]["db"] | {"runners": [runner]}}})
    before = wait_for_vm(hosts, "db-0")
    start_saving()
    inside("'mkdir /keys && echo hunter2 > /keys/host && sh /bin/saved-files save /keys /none'")
    before.wait_until_succeeds("journalctl --unit blixard | grep 'submitted the saved files of a guest.*Done'", timeout=30)

with subtest("another host has it, too"):
    alpha.succeed(f"blixard node drain {before.name}", timeout=MAX_WAIT)
    after = wait_for_vm(hosts, "db-0")
    assert after != before
    wait_for_answer(after, "db-0")  # its host knows its address from then on
    start_saving()
    assert inside("cat /keys/host") == "hunter2\n"

with subtest("files that are too large aren't saved, which is said"):
    too_much = "head -c 200000 /dev/urandom > /keys/large; sh /bin/saved-files save /keys"
    alpha.fail(f"blixard ssh db '{too_much}'", timeout=MAX_WAIT)
    wait_for("the problem", lambda: " ".join(status(alpha)["problems"]), lambda said: "are no longer saved" in said)
