"""A guest migrates with a local volume, and with volumes on shared storage."""

from ledger import NetworkLedger

hosts = [alpha, beta, gamma]
export = alpha.directory.parent / "export"
IMAGES = "/srv/blixard/mail-0"
# These are the changes that the modules make to a runner.
STORAGE = {"mountPoint": "/srv", "images": [{"path": f"{IMAGES}/disk{number}.img"} for number in (0, 1)]}
ON_SHARED_STORAGE = f"""
    echo {shlex.quote("#: storage " + json.dumps(STORAGE))} > bin/blixard-shared-storage
    sed -i -E 's,disk[01][.]img,{IMAGES}/&,g' bin/microvm-run
    rm bin/blixard-volumes
""".strip()


def migrate_writer(target):
    """Checks that the guest keeps its connection, and finds all of its records after a restart on the target."""
    connection = ledger.wait_for_writes()
    migrate(gamma, "mail-0", target)
    assert wait_for_no_migration(hosts, "mail-0") is target
    assert ledger.wait_for_writes() is connection
    target.succeed(f"systemctl kill --kill-whom=main --signal=KILL {unit(target, 'mail-0')}")
    wait_for("a restart", ledger.wait_for_writes, lambda seen: seen is not connection)


with subtest("a local volume is copied, and its source is deleted"):
    export.mkdir()
    for host in (alpha, beta):
        host.binds.append((export, "/mnt/export"))
    network.attach_rig()
    ledger = NetworkLedger(hosts, "mail-0")
    start_all()
    wait_for_cluster(hosts)
    source = wait_for_vm(hosts, "mail-0")
    gamma.wait_until_succeeds("blixard volume ls | grep mail-0", timeout=MAX_WAIT)
    first, second = (beta, alpha) if source is alpha else (alpha, beta)
    assert "--with-volumes" in gamma.fail(f"blixard node drain {source.name} --live --yes 2>&1")
    migrate_writer(first)
    source.wait_until_fails("find /var/lib/blixard -name 'disk0.img' | grep .", timeout=MAX_WAIT)

with subtest("volumes on shared storage stay where they are"):
    for host in (alpha, beta):
        host.succeed("mount -o remount,bind,rw /mnt/export", "mount --bind /mnt/export /srv")
    gamma.succeed("blixard vm stop mail --wait", timeout=MAX_WAIT)
    first.succeed(f"install -d -o blixard-vm /srv/blixard {IMAGES}", f"cp -p /var/lib/blixard/vms/mail-0/disk?.img {IMAGES}")
    apply(alpha, manifest(alpha) | {"vms": {}})
    wait_for("the VM to be gone", lambda: status(alpha)["vms"], lambda seen: not seen)
    spec = manifest(alpha)["vms"]["mail"]
    (runner,) = {add_changed_runner(host, spec["runners"][0], ON_SHARED_STORAGE) for host in hosts}
    spec |= {"runners": [runner], "diskMiB": 0, "needs": ["mount:/srv"], "failover": "manual"}
    apply(alpha, manifest(alpha) | {"vms": {"mail": spec}})
    source = wait_for_vm(hosts, "mail-0")
    wait_for("both mounts", lambda: gamma.succeed("blixard explain mail"), lambda said: said.count("no usable") == 1)
    migrate_writer(first if source is second else second)
