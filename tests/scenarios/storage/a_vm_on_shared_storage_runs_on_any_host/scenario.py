"""VMs on shared storage run only where it is mounted, and start elsewhere only after their writes have reached it."""

hosts = [alpha, beta, gamma]
export = alpha.directory.parent / "export"
images = "/srv/blixard/disks-0"
monitor = "blixard-mount-srv.service"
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
        relocate = f"sed -i -E 's,disk(.|.number)[.]img,{images}/&,g' bin/microvm-run"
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
