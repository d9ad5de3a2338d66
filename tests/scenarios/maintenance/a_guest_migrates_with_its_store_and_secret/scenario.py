"""A guest with a credential and a share of the store migrates live, and then reads the store of its new host."""

hosts = [alpha, beta]
SECRET = "secret-of-both-hosts"
# The modules do not build the rig's guest, so these commands do their part in its runner and in the guest.
RIG_RUNNER = """
    sed -i s,assets-0-data.sock,assets-0.store, bin/microvm-run share/microvm/virtiofs/data/socket
    daemon='/usr/bin/virtiofsd --shared-dir=/nix/store --readonly --fd=3 --sandbox=none'
    printf '#!/bin/sh\\nexec %s\\n' "$daemon" > bin/blixard-store-share
    chmod 755 bin/blixard-store-share
    echo '#: token /run/secrets/token' > bin/blixard-credentials
""".strip()
RIG_GUEST = "sed -n 's/^token //p' /sys/firmware/qemu_fw_cfg/by_name/opt/credentials/raw | base64 -d > /www/token"


def fetch(path):
    return alpha.succeed(f"curl --silent --show-error --fail http://{address('assets-0')}/{path}", timeout=MAX_WAIT)


def explain():
    return alpha.execute("blixard explain assets")[1]


with subtest("the guest starts once the hosts have its credential"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    wait_for("the secret to be missed", explain, lambda said: "has no file" in said)
    on_rig = alpha.execute("test -e /etc/NIXOS")[0] != 0
    if on_rig:
        spec = manifest(alpha)["vms"]["assets"]
        (runner,) = {add_changed_runner(host, spec["runners"][0], RIG_RUNNER) for host in hosts}
        apply(alpha, manifest(alpha) | {"vms": {"assets": spec | {"runners": [runner], "sharesStore": True}}})
    for host in hosts:
        host.succeed(f"printf {SECRET} > /run/token", "install -D -o blixard-vm -m 400 /run/token /run/secrets/token")
    wait_for("both hosts to find the secret", explain, lambda said: "assets-0" in said and "has no file" not in said)
    source = wait_for_vm(hosts, "assets-0")
    if on_rig:
        alpha.succeed(f"blixard ssh assets {shlex.quote(RIG_GUEST)}", timeout=MAX_WAIT)
    assert fetch("token") == SECRET

with subtest("the guest migrates without a restart"):
    boot = fetch("")
    target = alpha if source is beta else beta
    migrate(alpha, "assets-0", target)
    assert wait_for_no_migration(hosts, "assets-0") is target
    assert wait_for_answer(alpha, "assets-0") == boot
    assert_init_answers(alpha, "assets-0")
    assert fetch("token") == SECRET

with subtest("the guest reads a store path that only its new host has"):
    added = target.succeed("printf new > /run/added && nix-store --add /run/added").strip()
    assert fetch(added.replace("/nix/store", "data")) == "new"
