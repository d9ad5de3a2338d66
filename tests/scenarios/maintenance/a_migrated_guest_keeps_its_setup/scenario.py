"""A guest's store share, address, health checks, saved files and updated system follow it, and users can watch that."""

from browser import Browser, expect

hosts = [alpha, beta]
PAGE = "https://192.168.1.1:7421"
IP = address("assets-0")
SAVED_FILES = "-drive id=saved,format=raw,file=.saved-files,if=none -device virtio-blk-device,drive=saved"
# These are the changes that the modules make to a runner.
SETUP = f"""
    sed -i s,assets-0-data.sock,assets-0.store, bin/microvm-run share/microvm/virtiofs/data/socket
    daemon='/usr/bin/virtiofsd --shared-dir=/nix/store --readonly --fd=3 --sandbox=none --migration-on-error=guest-error'
    printf '#!/bin/sh\\nexec %s\\n' "$daemon" > bin/blixard-store-share
    chmod 755 bin/blixard-store-share
    touch bin/blixard-saved-files
    sed -i 's#-name assets-0#& {SAVED_FILES}#' bin/microvm-run
    echo '#: vm-assets-0 br0' > bin/blixard-bridges
    echo '#: 02:00:00:00:01:{int(IP.rpartition(".")[2]):02x} vm-assets-0' > bin/blixard-addresses
""".strip()
NEW_SYSTEM = """
    mkdir -p /run/system/bin && printf '#!/bin/sh\\necho second > /www/system\\n' > /run/system/bin/switch-to-configuration
    chmod 755 /run/system/bin/* && system=$(nix-store --add /run/system)
    sed -i "s|init=[^ \\"]*|init=$system/init|" bin/microvm-run && ln -sfn $system share/microvm/system
""".strip()


def inside(command):
    return alpha.succeed(f"blixard ssh assets {shlex.quote(command)}", timeout=MAX_WAIT)


def change_runner(change):
    """Declares a changed copy of the current runner, and returns it once the guest is ready with it."""
    (runner,) = {add_changed_runner(host, spec["runners"][0], change) for host in hosts}
    spec["runners"] = [runner]
    apply(alpha, manifest(alpha) | {"vms": {"assets": spec}, "networks": {"br0": [f"{IP}-{IP}/24"]}})
    wait_for("the runner", lambda: row(status(alpha)["vms"], "instance", "assets-0"),
             lambda vm: (vm.get("runner"), vm.get("state")) == (runner, "running"))
    return runner


def explanation():
    return alpha.succeed("blixard explain assets")


def remove_runner(host, runner):
    """Deletes a runner from a host's store in spite of its roots, and returns the file that has its archive."""
    host.succeed(f"nix-store --export {runner} > /run/runner.nar && nix-store --delete --ignore-liveness {runner}")
    return "/run/runner.nar"


def metric(name):
    return float(alpha.succeed(f"curl -sf http://localhost:7422/metrics | grep '^{name}{{'").split()[-1])


def restore_files():
    alpha.succeed("blixard ssh assets 'cat > /bin/saved-files && sh /bin/saved-files restore' < /etc/saved-files.sh",
                  timeout=MAX_WAIT)


def save_key(text):
    inside(f"mkdir -p /keys && echo {text} > /keys/host && sh /bin/saved-files save /keys")


with subtest("a guest is updated live, saves a file, and has files of the store open"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    checks = {"ready": f"http://{IP}/", "live": f"http://{IP}/"}
    spec = manifest(alpha)["vms"]["assets"] | checks | {"requires": {}, "sharesStore": True, "addresses": ["br0"]}
    booted = change_runner(SETUP)
    source = wait_for_vm(hosts, "assets-0")
    target = alpha if source is beta else beta
    boot = wait_for_answer(alpha, "assets-0")
    inside("mkdir /nix && ln -s /www/data /nix/store")
    current = change_runner(NEW_SYSTEM)
    inside(f"mkfifo /go; (read < /go; cat <&3 > /www/held) 3< {booted}/share/microvm/hypervisor > /dev/null 2>&1 &")
    only_there = source.succeed("echo text > /run/only-there && nix-store --add /run/only-there").strip()
    inside(f"cat {only_there}")
    target.fail(f"test -e {only_there}")
    restore_files()
    save_key("first")
    saved = source.succeed("cksum < /var/lib/blixard/vms/assets-0/.saved-files")

with subtest("a garbage collection on the other host keeps the runner that the guest has booted"):
    target.wait_until_succeeds(f"readlink /nix/var/nix/gcroots/blixard/guest_* | grep -x {booted}", timeout=MAX_WAIT)
    target.fail(f"nix-store --delete {booted}")

with subtest("no migration is promised to a host that lacks the booted or the current runner, and cannot fetch it"):
    for runner in (booted, current):
        archive = remove_runner(target, runner)
        wait_for("the explanation", explanation, lambda text: f"{target.name} cannot fetch its runner" in text)
        problem = row(status(alpha)["problemDetails"], "code", "runner-missing")
        assert f"nix-copy-closure --to {target.name} {runner}" in problem["hint"], problem
        for command in (f"vm move assets --to {target.name}", f"node drain {source.name}"):
            refusal = alpha.fail(f"blixard {command} --live --yes 2>&1")
            assert "cannot fetch" in refusal, refusal
        target.succeed(f"nix-store --import < {archive}")
        wait_for("the explanation", explanation, lambda text: "can migrate live" in text)

with subtest("the target runs the runner that was booted, with the updated system"):
    network.attach_rig()
    browser = Browser()
    identity = alpha.succeed("cd /run; blixard user add vera --role operator > /dev/null; cat vera.pem")
    page = browser.sign_in(PAGE, identity)
    page.goto(f"{PAGE}/#/vms/assets")
    page.get_by_role("button", name="Open console").click()
    console = page.get_by_role("region", name="Console")
    expect(console).to_contain_text("Keyboard input is sent")
    pause_ms = migrate(alpha, "assets-0", target)
    assert wait_for_no_migration(hosts, "assets-0") is target
    assert (wait_for_answer(source, "assets-0"), inside("cat /www/system")) == (boot, "second\n")
    roots = target.succeed("cd /nix/var/nix/gcroots/blixard && readlink booted_assets-0 assets-0")
    assert roots.split() == [booted, current]
    target.succeed(f'pgrep -f "[i]nit=$(readlink {booted}/share/microvm/system)/init"')

with subtest("a console in the web UI has followed the guest"):
    alpha.wait_until_succeeds("test $(blixard events | grep -c 'open the console of assets-0') -ge 2", timeout=MAX_WAIT)
    expect(console).to_contain_text("Keyboard input is sent")
    page.keyboard.type("echo $((6 * 7))x\n")
    expect(page.get_by_title("Console of assets-0").content_frame.locator(".xterm-rows")).to_contain_text("42x")

with subtest("a file of the store that the guest has open stays readable"):
    inside("echo 3 > /proc/sys/vm/drop_caches; echo > /go")
    wait_for("the file", lambda: alpha.execute(f"curl -sf -m 2 http://{IP}/held")[1], lambda text: text == "qemu\n")
    source.wait_until_fails("pgrep virtiofsd", timeout=MAX_WAIT)

with subtest("the anti-spoofing rules and the saved files are on the target"):
    wait_for("the rules", lambda: ["vm-assets-0" in host.succeed("nft list ruleset") for host in (source, target)],
             lambda seen: seen == [False, True])
    assert target.succeed("cksum < /var/lib/blixard/vms/assets-0/.saved-files") == saved

with subtest("the health checks have not failed, and continue on the target"):
    assert "unready" not in alpha.succeed("blixard events --vm assets")
    inside("mv /www/index.html /www/away")
    wait_for_state(alpha, "assets-0", "unready")
    inside("mv /www/away /www/index.html")
    wait_for_state(alpha, "assets-0", "running")

with subtest("the web UI and the metrics show the pause, and the progress of another migration"):
    expect(page.get_by_role("main")).to_contain_text(f"with a pause of {pause_ms} ms")
    assert metric("blixard_vm_last_migration_pause_seconds") == pause_ms / 1000
    alpha.succeed(f"blixard vm move assets --to {source.name} --live --bandwidth-mib 1 --no-wait --yes")
    expect(page.get_by_role("main")).to_contain_text(f"migrating live to {source.name}: copying, ")
    wait_for("the progress", lambda: metric("blixard_vm_migration_remaining_bytes"), bool)
    page.get_by_role("button", name="Cancel move").click()
    expect(page.get_by_role("dialog").get_by_role("button")).to_have_text(["Close", "Cancel move"])
    page.get_by_role("dialog").get_by_role("button", name="Cancel move").click()
    expect(page.get_by_role("dialog")).to_have_text([])
    assert not browser.errors, browser.errors
    page.close()

with subtest("the last save before a restart is kept after a failed migration"):
    assert wait_for_no_migration(hosts, "assets-0") is target
    # The guest gets two requests to shut down.
    inside("echo last > /keys/host && sed -i '1a mkdir /stopping || exit; sh /bin/saved-files save /keys' /bin/stop")
    change_runner("sed -i 's/panic=-1/panic=-1 debug/' bin/microvm-run")
    assert wait_for_answer(alpha, "assets-0") != boot
    restore_files()
    assert inside("cat /keys/host") == "last\n"

with subtest("oversized files are not saved, and this is reported"):
    too_much = "head -c 200000 /dev/urandom > /keys/large; sh /bin/saved-files save /keys"
    alpha.fail(f"blixard ssh assets '{too_much}'", timeout=MAX_WAIT)
    wait_for("the problem", lambda: " ".join(status(alpha)["problems"]), lambda said: "are no longer saved" in said)

with subtest("after that restart, the hosts release the runners of the guest's earlier boot"):
    for host in hosts:
        host.wait_until_fails(f"readlink /nix/var/nix/gcroots/blixard/guest_* | grep -x {booted}", timeout=MAX_WAIT)
