"""A host offers only secrets that the VM user can read, keeps volumes usable, and cleans up after a VM that left."""

import struct

hosts = [alpha, beta]
VMS = "/var/lib/blixard/vms"
# A stand-in guest. It fails if it cannot write its volume, and saves a new key when it is stopped.
RUNNER = r"""#!/bin/sh
set -e
save() {
  number=$(($(head -n 1 .saved-files | cut -d' ' -f2) + 1))
  key=saved-key-$number
  printf $key | dd of=.saved-files bs=4096 seek=1 conv=notrunc
  printf '%-4095s\n' "blixard-files $number ${#key} $(printf $key | sha256sum | cut -c-64)" | dd of=.saved-files conv=notrunc
}
trap 'save; exit' TERM
trap save USR1
case $PWD in */db-0) echo started >> data.img ;; esac
rm -rf .scratch && mkdir .scratch && echo cached > .scratch/cache.img && echo $$ > vm.pid
echo the guest is up
tail -f /dev/null &
while :; do wait || :; done
"""


def declare(**vms):
    base = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False, "failover": "manual"}
    apply(alpha, {"version": 1, "vms": {name: base | {"runners": [runners[name]]} | more for name, more in vms.items()}})


def add_runner(host, name):
    return host.succeed(
        f"mkdir -p /tmp/{name}/bin /tmp/{name}/share/microvm && cd /tmp/{name} && echo qemu > share/microvm/hypervisor",
        f"cat > /tmp/{name}/bin/microvm-run <<'END'\n{RUNNER}END",
        f"cd /tmp/{name}/bin && echo '#!/bin/sh\nkill $MAINPID' > microvm-shutdown",
        f"touch /tmp/{name}/bin/blixard-saved-files && chmod +x /tmp/{name}/bin/*",
        f"nix-store --add /tmp/{name}",
    ).strip()


def running(instance):
    host = named(hosts, wait_for_state(alpha, instance, "running")["node"])
    host.wait_until_succeeds(f"test -s {VMS}/{instance}/vm.pid && kill -0 $(cat {VMS}/{instance}/vm.pid)")
    return host


def wait_for_files(host, instance, expected):
    find = f"find {VMS} /run/blixard -path '*/{instance}*' -not -path '*/.volumes/*' -printf '%f\\n'"
    wait_for(f"the files of {instance}", lambda: sorted(host.execute(find)[1].split()), lambda seen: seen == expected)


def saved_key(host):
    return host.execute(f"grep --text --only-matching 'saved-key-[0-9]*' {VMS}/web-0/.saved-files")[1].strip()


start_all()
wait_for_cluster(hosts, servers=1)
runners = {name: [add_runner(host, name) for host in hosts][0] for name in ["web", "db"]}

with subtest("a secret counts only if the VM user can read it from the VM's unit"):
    # The equivalent of `setfacl -m u:blixard-vm:r`, which the hosts lack.
    uid = int(alpha.succeed("id -u blixard-vm"))
    entries = [(1, 6, -1), (2, 4, uid), (4, 0, -1), (16, 4, -1), (32, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    alpha.succeed(
        "install -d -m 700 /srv/closed && install -d -m 700 -o blixard-vm /srv/own && mkdir -p /run/user/open",
        "for d in /srv/closed /srv/own /run/user/open /tmp; do install -m 400 -o blixard-vm /etc/hostname $d/secret; done",
        "ln -s closed/secret /srv/link && install -m 600 /etc/hostname /srv/acl",
    )
    os.setxattr(alpha.root / "srv/acl", "system.posix_acl_access", acl)
    for path in ["/srv/closed/secret", "/srv/link", "/run/user/open/secret", "/tmp/secret"]:
        # The host reports the first need that it lacks, in alphabetical order: /etc/hostname shows that the check has run.
        declare(web={"needs": ["file:/etc/hostname", f"file:{path}"]})
        wait_for(path, lambda: alpha.succeed("blixard explain web"), lambda said: "hostname" not in said and path in said)
        assert not row(status(alpha)["vms"], "instance", "web-0").get("node")
        declare()
    declare(web={"needs": ["file:/srv/acl", "file:/srv/own/secret"]})
    assert running("web-0") is alpha

with subtest("an agent restart does not evict a VM that has a secret"):
    before = process(alpha, "web-0")
    alpha.succeed("systemctl stop blixard-access.socket blixard-access.service && systemctl restart blixard")
    alpha.wait_until_succeeds("journalctl --unit blixard | grep -q 'cannot check access to secrets'")
    alpha.wait_until_succeeds("test $(journalctl --unit blixard | grep -c 'listed this host.s units') -ge 2")
    alpha.succeed("systemctl start blixard-access.socket")
    assert wait_for_state(alpha, "web-0", "running")["node"] == "alpha" and process(alpha, "web-0") == before

with subtest("a console in a pipe ends with its reader, although the guest is quiet"):
    alpha.succeed("mkfifo /run/keys && blixard console web-0 <> /run/keys | grep -q 'guest is up'", timeout=MAX_WAIT)

with subtest("a VM that moves takes its last save along, and leaves nothing behind"):
    declare(web={})
    alpha.succeed("blixard vm move web-0 --to beta", timeout=MAX_WAIT)
    assert running("web-0") is beta and saved_key(beta) == "saved-key-1"
    wait_for_files(alpha, "web-0", [])

with subtest("a host that was down deletes the files of a VM that was removed meanwhile"):
    beta.succeed(f"systemctl stop blixard && kill -USR1 $(cat {VMS}/web-0/vm.pid)")
    wait_for("a save that the cluster lacks", lambda: saved_key(beta), lambda key: key == "saved-key-2")
    beta.succeed("sync")
    beta.crash()
    declare()
    alpha.wait_until_succeeds("blixard node confirm-dead beta")
    declare(db={"diskMiB": 1})
    assert running("db-0") is alpha
    beta.start()
    wait_for_cluster(hosts, servers=1)
    wait_for_files(beta, "web-0", [])

with subtest("a stopped VM keeps the files beside its volume"):
    alpha.wait_until_succeeds("blixard vm volumes | grep -q db-0")
    alpha.succeed("blixard vm stop db", timeout=MAX_WAIT)
    wait_for_state(alpha, "db-0", "stopped")
    # Cleanups run in order, so one of db-0 would have finished before that of web-0.
    declare(db={"diskMiB": 1}, web={"host": "alpha"})
    assert running("web-0") is alpha
    declare(db={"diskMiB": 1})
    wait_for_files(alpha, "web-0", [])
    alpha.succeed(f"test -s {VMS}/db-0/vm.pid")

with subtest("a removed VM leaves only its volume"):
    declare()
    wait_for_files(alpha, "db-0", ["data.img", "db-0"])

with subtest("the volume survives a new uid and gid, and links beside it are not followed"):
    alpha.succeed(
        "systemctl stop blixard && install -m 600 -o blixard-task /etc/hostname /var/lib/foreign",
        f"ln -s /var/lib/foreign {VMS}/db-0/symlink && ln /var/lib/foreign {VMS}/db-0/hardlink.img",
        f"chown 4242:4242 {VMS}/db-0 {VMS}/db-0/data.img && systemctl start blixard",
    )
    # The restarted agent cannot read the directory, so it runs a second cleanup.
    alpha.wait_until_succeeds("test $(journalctl --unit blixard-purge@db-0 | grep -c Finished) -ge 2")
    assert "db-0" in alpha.succeed("blixard vm volumes")
    declare(db={"diskMiB": 1})
    assert running("db-0") is alpha
    assert alpha.succeed(f"cat {VMS}/db-0/data.img").split() == ["started"] * 2
    assert alpha.succeed("stat -c %U /var/lib/foreign").strip() == "blixard-task"
