"""A volume is neither left without disk space nor created in memory, and its loss fails backups and is reported."""

VMS = "/var/lib/blixard/vms"
HOME = f"{VMS}/db-0"
RUN = """for image in system.img data.img; do [ -e $image ] || echo formatted > $image; done
truncate -s 8M 'system.img'; truncate -s 8M 'data.img'
trap 'exit 0' TERM; tail -f /dev/null & wait"""


def codes():
    return {problem["code"] for problem in status(alpha).get("problemDetails", [])}


def backups():
    return alpha.succeed("ls /srv/backup/db-0").split()


with subtest("a runner that creates an image needs a stated size"):
    start_all()
    wait_for_cluster([alpha])
    runner = add_stand_in_runner(alpha, "db", "qemu", RUN, 'kill "$MAINPID"')
    create = f"blixard vm create db --runner {runner} --vcpus 1 --memory 32 --no-kvm --failover manual"
    assert "creates system.img, data.img with 16 MiB" in alpha.fail(f"{create} 2>&1")
    assert "its images are unknown" in alpha.fail(f"{create.replace(runner, runner + '-absent')} 2>&1")

    vm = {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32}
    for name, stated in [("unstated", {}), ("disposable", {"diskMiB": 0})]:
        (alpha.root / f"etc/{name}.json").write_text(json.dumps({"version": 1, "vms": {"db": vm | stated}}))
    for command in ["check-manifest", "plan", "apply"]:
        assert "vms.db.diskMiB" in alpha.fail(f"blixard {command} /etc/unstated.json 2>&1")
    alpha.succeed("blixard check-manifest /etc/disposable.json")

with subtest("a host whose volumes would be in memory offers no disk space, until it has a disk"):
    alpha.succeed(f"mkdir -p {VMS}", f"mount -t tmpfs -o mode=711 none {VMS}")
    assert "allow_volatile_data" in wait_for_problem(alpha, "volumes-in-memory")["hint"]
    wait_for("no disk space", lambda: status(alpha)["nodes"][0]["diskMiB"]["total"], lambda total: total == 0)
    alpha.succeed(f"{create} --disk 16M")
    wait_for("the reason", lambda: wait_for_state(alpha, "db-0", "pending")["reason"],
             lambda said: "offers no disk space" in said)
    alpha.fail(f"test -e {HOME}")

    alpha.succeed(f"umount --lazy {VMS}")
    wait_for_state(alpha, "db-0", "running")
    alpha.wait_until_succeeds("blixard volume ls | grep 'db-0 .*used'", timeout=MAX_WAIT)
    assert "volumes-in-memory" not in codes()

with subtest("the nightly backup reads an image that root has linked"):
    alpha.succeed("blixard vm stop db --wait", "mkdir -p /srv/backup /srv/big", f"mv {HOME}/data.img /srv/big/",
                  f"ln -s /srv/big/data.img {HOME}/data.img", "systemctl start blixard-backup", timeout=MAX_WAIT)
    (complete,) = backups()
    alpha.succeed(f"blixard volume extract /srv/backup/db-0/{complete}/data.img /run/data", "grep formatted /run/data")

with subtest("without that image, a backup fails, saves the other, and removes none"):
    alpha.succeed("rm /srv/big/data.img")
    assert f"{HOME}/data.img" in wait_for_problem(alpha, "volume-missing")["message"]
    alpha.fail("systemctl start blixard-backup", timeout=MAX_WAIT)
    assert "no older backup was removed" in alpha.fail("blixard volume backup db 2>&1", timeout=MAX_WAIT)
    assert "data.img" in wait_for_problem(alpha, "backup-failed")["message"]
    first, nightly_partial, partial = backups()
    assert first == complete
    alpha.succeed(f"blixard volume extract /srv/backup/db-0/{partial}/system.img /run/system", "grep formatted /run/system")
    assert f'{partial} lacks "data.img"' in alpha.succeed("blixard volume backups db 2>&1")

with subtest("the loss of all images is reported too, and fails the nightly backup"):
    alpha.succeed(f"rm {HOME}/data.img {HOME}/system.img", f"touch {VMS}")
    wait_for("both images", lambda: wait_for_problem(alpha, "volume-missing")["message"], lambda said: "system.img" in said)
    alpha.succeed("systemctl restart blixard")
    alpha.wait_until_succeeds("blixard volume ls > /run/listed && ! grep db-0 /run/listed", timeout=MAX_WAIT)
    wait_for_problem(alpha, "volume-missing")
    alpha.fail("systemctl start blixard-backup", timeout=MAX_WAIT)
    assert "has no volumes to copy" in alpha.fail("blixard volume backup db 2>&1", timeout=MAX_WAIT)

with subtest("a restore passes over no data, and ends the problems"):
    assert f"{complete} is the last with that volume" in alpha.fail("blixard volume restore db --yes 2>&1", timeout=MAX_WAIT)
    alpha.succeed(f"blixard volume restore db --at {complete} --yes", "systemctl start blixard-backup", timeout=MAX_WAIT)
    wait_for("the end of the problems", codes, lambda seen: not seen & {"volume-missing", "backup-failed"})
    assert nightly_partial not in backups(), backups()

with subtest("a truncated image is reported and fails backups, even once its note is damaged"):
    complete = backups()[-1]
    alpha.succeed(f"truncate -s 1K {HOME}/data.img")
    assert "has been truncated" in wait_for_problem(alpha, "volume-missing")["message"]
    assert "it is truncated" in alpha.fail("blixard volume backup db 2>&1", timeout=MAX_WAIT)
    alpha.succeed(f"cd {VMS}/.volumes && flock . sh -c 'echo garbage > db-0.json'", "systemctl restart blixard")
    hint = wait_for_problem(alpha, "volume-missing")["hint"]
    assert "it is truncated" in alpha.fail("blixard volume backup db 2>&1", timeout=MAX_WAIT)

    alpha.succeed(hint.split("`")[-2], "systemctl start blixard-backup", timeout=MAX_WAIT)
    wait_for("the end of the problem", codes, lambda seen: "volume-missing" not in seen)
    assert complete in backups(), backups()
