"""VMs on shared storage run only where it is mounted, and start elsewhere only after their writes have reached it."""

hosts = [alpha, beta, gamma]
export = alpha.directory.parent / "export"
images = "/srv/blixard/disks-0"
monitor = "blixard-mount-srv.service"
IMAGE, LOCAL_IMAGE = "/srv/data.img", "/var/lib/blixard/vms/old-0/data.img"
STORAGE = {
    "disks": {"images": [{"path": f"{images}/disk{number}.img", "autoCreate": True} for number in (0, 1)]},
    "files": {"directories": ["/srv/files"], "daemons": ["blixard-share-files-0-data.service"]},
}


def mount(host):
    host.succeed("mount -o remount,bind,rw /mnt/export", "mount --bind /mnt/export /srv")


def counted(name):
    return int(gamma.wait_until_succeeds(f"curl -sf -m 1 http://{address('disks-0')}/{name} | grep .", timeout=MAX_WAIT))


def wait_for_boots(count):
    wait_for("the boots", lambda: beta.execute("cat /srv/files/boots")[1].split(), lambda boots: len(boots) == count)


def declare_writer(name, image=None):
    """Replaces the VMs with one that logs its starts to an image on the storage, or to a local one."""
    run = f"echo {name} >> {image or 'data.img'}; exec tail -f /dev/null"
    shutdown = "[ ! -p /srv/files/hold ] || cat /srv/files/hold; exit 1"
    spec = {"system": "x86_64-linux", "hypervisor": "firecracker", "kvm": False, "vcpus": 1, "memoryMiB": 64}
    listed = shlex.quote("#: storage " + json.dumps({"mountPoint": "/srv", "images": [{"path": image}]}))
    for host in (alpha, beta):
        runner = add_stand_in_runner(host, name, "firecracker", run, shutdown)
        if image:
            lists = f"echo {listed} > bin/blixard-shared-storage && echo '#: path /srv/files' > bin/blixard-host-paths"
            runner = add_changed_runner(host, runner, lists)
    storage = {"needs": ["mount:/srv"]} if image else {"diskMiB": 1}
    apply(alpha, wanted | {"vms": {name: spec | storage | {"runners": [runner], "failover": "manual"}}})


def wait_for_starts(*names):
    wait_for("the starts", lambda: alpha.succeed(f"cat {IMAGE}").split(), lambda seen: seen == list(names))


with subtest("without the mount no VM is placed, and nothing is created below the mount point"):
    (export / "files").mkdir(parents=True)
    for host in (alpha, beta):
        host.binds.append((export, "/mnt/export"))
    start_all()
    wait_for_cluster(hosts)
    alpha.succeed("install -d -o blixard-vm /srv/blixard")
    wanted = manifest(alpha)
    for name, storage in STORAGE.items():
        listed = shlex.quote("#: storage " + json.dumps({"mountPoint": "/srv", **storage}))
        relocate = f"sed -i -E 's,disk[01][.]img,{images}/&,g' bin/microvm-run"
        change = f"echo {listed} > bin/blixard-shared-storage && {relocate}"
        [runner] = {add_changed_runner(host, wanted["vms"][name]["runners"][0], change) for host in (alpha, beta)}
        wanted["vms"][name]["runners"] = [runner]
    apply(alpha, wanted)
    said = gamma.succeed("blixard explain disks")
    assert said.count("has no usable shared storage at /srv") >= 3, said
    assert "manual failover, because a host that is not powered off may still write" in said, said
    alpha.succeed("rmdir /srv/blixard")

with subtest("the VMs start on the host that has the mount, and reserve no volumes there"):
    mount(alpha)
    alpha.succeed("install -d -o blixard-vm /srv/blixard")
    wait_for_state(gamma, "disks-0", "running")
    wait_for_state(gamma, "files-0", "running")
    mount(beta)
    wait_for_boots(1)
    wait_for("the guest to count", lambda: counted("number"), lambda number: number > 1)
    assert "disks-0" not in gamma.succeed("blixard vm volumes")
    for command in ("snapshot disks first", "restore disks --from /var/tmp"):
        said = alpha.fail(f"blixard volume {command} 2>&1")
        assert "on shared storage" in " ".join(said.split()), said

with subtest("a move waits while the old host cannot sync, and then keeps the data"):
    wait_for("beta's mount", lambda: gamma.succeed("blixard explain disks"), lambda said: said.count("no usable") == 1)
    # A hanging mount blocks the monitor in the same way.
    alpha.succeed(f"systemctl kill --signal=STOP {monitor}")
    written = counted("number")
    for name in STORAGE:
        gamma.succeed(f"systemd-run --no-block blixard vm move {name} --to beta --yes")
    for name in STORAGE:
        alpha.wait_until_fails(f"test -e /run/blixard/vms/{name}-0.json", timeout=MAX_WAIT)
    # A restarted agent waits too.
    alpha.succeed("systemctl restart blixard.service")
    wait_for_cluster(hosts)
    wait_until_all_applied(hosts)
    for name in STORAGE:
        vm = row(status(gamma)["vms"], "instance", f"{name}-0")
        assert (vm["node"], vm["state"]) == ("alpha", "stopping") and "reach the shared storage" in vm["reason"], vm
    alpha.succeed(f"systemctl kill --signal=CONT {monitor}")
    assert wait_for_vm(hosts, "disks-0") is beta
    assert counted("began") >= written
    wait_for_boots(2)

with subtest("a host that loses the mount reports it, and its VMs keep running"):
    before = process(beta, "disks-0")
    beta.succeed("mount -t tmpfs other /srv")
    wait_for("the problem", lambda: json.dumps(status(gamma)), lambda seen: "shared-storage-unavailable" in seen)
    assert process(beta, "disks-0") == before
    beta.succeed("umount /srv")

with subtest("a host that mounts another storage is reported, and no VM moves there"):
    alpha.succeed("mount -t tmpfs -o mode=755 other /srv", "install -d -o blixard-vm /srv/blixard")
    wait_for("the problem", lambda: json.dumps(status(gamma)), lambda seen: "shared-storage-mismatch" in seen)
    assert "has no usable shared storage" in " ".join(gamma.fail("blixard vm move disks --to alpha --yes 2>&1").split())
    alpha.succeed("umount /srv")
    wait_for("the right storage", lambda: json.dumps(status(gamma)), lambda seen: "shared-storage-mismatch" not in seen)

with subtest("a local volume is moved to the storage as the guide says"):
    for host in (alpha, beta):
        for name in ("old", "new"):
            drop_ins = "/etc/systemd/system/blixard-vm@{}-0.service.d"
            host.succeed(f"cp -rL {drop_ins.format('disks')} {drop_ins.format(name)}")
        host.succeed("systemctl daemon-reload")
    alpha.succeed("blixard node cordon beta", "blixard node cordon gamma")
    declare_writer("old")
    alpha.wait_until_succeeds("blixard volume ls | grep old-0", timeout=MAX_WAIT)
    alpha.succeed("blixard vm restart old", "blixard vm stop old", timeout=MAX_WAIT)
    wait_for_state(alpha, "old-0", "stopped")
    alpha.succeed(f"grep old {LOCAL_IMAGE} && install -o blixard-vm /dev/null {IMAGE}")
    declare_writer("old", IMAGE)
    alpha.succeed("blixard vm start old", timeout=MAX_WAIT)
    wait_for_starts("old")
    alpha.succeed(f"rm {LOCAL_IMAGE}", "blixard vm restart old", timeout=MAX_WAIT)
    wait_for_starts("old", "old")

with subtest("a renamed VM does not write to its image while the previous one does"):
    alpha.succeed("blixard node uncordon beta", "blixard node cordon alpha", "mkfifo -m 666 /srv/files/hold")
    declare_writer("new", IMAGE)
    beta.wait_until_succeeds("journalctl --unit blixard-vm@new-0 | grep 'is in use by old-0'", timeout=MAX_WAIT)
    assert row(status(alpha)["vms"], "instance", "old-0")["state"] == "stopping"
    wait_for_starts("old", "old")
    alpha.succeed("echo > /srv/files/hold", "rm /srv/files/hold", timeout=MAX_WAIT)
    wait_for_starts("old", "old", "new")

with subtest("a VM stops although its image has become unreadable"):
    beta.succeed(f"chmod 000 {IMAGE}", "blixard vm stop new", timeout=MAX_WAIT)
    wait_for_state(alpha, "new-0", "stopped")
    assert alpha.succeed("ls /srv/blixard/.claims") == ""
