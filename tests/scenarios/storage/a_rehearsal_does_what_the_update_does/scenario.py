"""A rehearsal has the shutdown and the limits of the real update, and blames the isolation only for the same failure."""

time_limit(480)
hosts = [alpha, beta]
PASSED, NOT_REHEARSED, FAILED = 0, 3, 4


def changed(change, runner=None):
    (runner,) = {add_changed_runner(host, runner or shop["runners"][0], change) for host in hosts}
    return runner


def release(statements):
    (runner,) = {add_migrating_runner(host, shop["runners"][0], statements) for host in hosts}
    return runner


def with_shop(runner, **fields):
    return wanted | {"vms": {"shop": shop | {"runners": [runner]} | fields}}


def rehearse(next_manifest):
    alpha.succeed(f"cat > /run/next.json <<'END'\n{json.dumps(next_manifest)}\nEND")
    code, output = alpha.execute("blixard plan --rehearse /run/next.json 2>&1", timeout=MAX_WAIT)
    return code, " ".join(output.split())


def update(next_manifest):
    apply(alpha, next_manifest)
    (declared,) = next_manifest["vms"].values()
    wait_for("the update", lambda: status(alpha), lambda seen: not seen["updates"]
             and [(vm["runner"], vm["state"]) for vm in seen["vms"]] == [(declared["runners"][0], "running")])


with subtest("a migration that needs a clean shutdown passes, but not if the VM was powered off"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    network.attach_rig()
    home = named(hosts, wait_for_state(alpha, "shop-0", "running")["node"])
    wanted = manifest(alpha)
    shop = wanted["vms"]["shop"]
    sql(alpha, "shop-0", "CREATE TABLE orders (item); INSERT INTO orders VALUES (1), (1)")
    update(with_shop(release(".shell touch /data/lock; sync; sed -i '2i rm /data/lock' /bin/stop")))
    careful = with_shop(release(".shell test ! -e /data/lock || { echo not shut down cleanly; stop; }"))

    alpha.succeed("blixard vm stop shop --force --yes --wait", timeout=MAX_WAIT)
    code, output = rehearse(careful)
    assert code == FAILED and "not shut down cleanly" in output, output

    alpha.succeed("blixard vm start shop --wait", timeout=MAX_WAIT)
    code, output = rehearse(careful)
    assert code == PASSED and "booting the new system" in output and "warning" not in output, output
    home.succeed("journalctl --unit 'blixard-trial@*' | grep 'guest stopping'")
    update(careful)

with subtest("a runner that exceeds the VM's memory fails, and leaves no limits behind"):
    greedy = changed("sed -i 's/-nodefaults/& -object memory-backend-ram,id=more,size=1200M,prealloc=on/' bin/microvm-run")
    code, output = rehearse(with_shop(greedy))
    assert code == FAILED and "run out of memory" in output, output
    home.fail("ls -d /run/systemd/system.control/blixard-trial@*")

with subtest("a secret that the switch has yet to install is no failure"):
    for change in ["echo '#: password /run/secrets/new' > bin/blixard-credentials",
                   "sed -i 's|-nodefaults|& -fw_cfg name=opt/new,file=/run/secrets/new|' bin/microvm-run"]:
        code, output = rehearse(with_shop(changed(change)))
        assert code == NOT_REHEARSED and "cannot read" in output and "/run/secrets/new" in output, output

with subtest("a control that needs the network excuses the same failure, but no exit"):
    online = {"ready": "exec:ping -c 1 -W 1 192.168.1.254", "startTimeoutSeconds": 15}
    update(with_shop(shop["runners"][0], **online))
    code, output = rehearse(with_shop(release("CREATE UNIQUE INDEX one ON orders (item)"), **online))
    assert code == FAILED and "UNIQUE constraint failed" in output and "had no network" in output, output
    code, output = rehearse(with_shop(changed("touch note"), **online))
    assert code == NOT_REHEARSED and "ignoredUnits" not in output, output

with subtest("beside a full host, only a copy that needs the present data is refused"):
    update(with_shop(changed("touch larger"), memoryMiB=600))
    (other,) = set(hosts) - {home}
    assert "more than" in alpha.succeed("blixard explain shop | grep 'cannot be rehearsed'")
    assert "MiB of memory" in alpha.fail("blixard vm try shop true 2>&1")
    alpha.succeed("blixard volume snapshot shop", timeout=MAX_WAIT)
    assert f"so it runs on {other.name}" in alpha.succeed("blixard vm try shop --snapshot true 2>&1", timeout=MAX_WAIT)

with subtest("a VM without volumes is rehearsed beside its full host, with the store shared by 9p"):
    share = "-fsdev local,id=store,path=/nix/store,security_model=none,readonly=false"
    scratch = changed("sed -i -e 's|data.img|.scratch/0|g' -e '2a /usr/bin/rm -rf .scratch; /usr/bin/mkdir .scratch' "
                      f"-e 's|-nodefaults|& {share}|' bin/microvm-run")
    site = shop | {"diskMiB": 0, "memoryMiB": 600}
    apply(alpha, wanted | {"vms": {}})
    wait_for("the removal", lambda: status(alpha)["vms"], lambda vms: not vms)
    update(wanted | {"vms": {"site": site | {"runners": [scratch]}}})
    assert "an update can be rehearsed" in alpha.succeed("blixard explain site")
    (other,) = set(hosts) - {named(hosts, wait_for_state(alpha, "site-0", "running")["node"])}
    newer = wanted | {"vms": {"site": site | {"runners": [changed("touch note", scratch)]}}}
    code, output = rehearse(newer)
    assert code == PASSED and f"site-0 on {other.name}: " in output, output
    update(newer)

with subtest("explain names all that a VM lacks"):
    sharing = changed("sed -i 's|-nodefaults|& -fsdev local,id=www,path=/srv/www|' bin/microvm-run")
    alpha.succeed(f"blixard vm create files --runner {sharing} --vcpus 1 --memory 128 --disk 0 --no-kvm --stopped")
    (explained,) = json.loads(alpha.succeed("blixard explain files --json"))["vms"]
    lacking = "an update cannot be rehearsed: it has no readiness check; it can write to the share /srv/www"
    assert explained["rehearsal"] == lacking, explained

with subtest("the host serves the store to the copy of a runner that brings no virtiofsd, as that of a pinned VM"):
    alpha.succeed("blixard vm create assets --runner /nix/store/*-microvm-qemu-assets-0 --vcpus 1 --memory 128 --no-kvm "
                  f"--stopped --ready http://{address('assets-0')}/")
    assert "guest-system" in alpha.succeed("blixard vm try assets ls /www/data", timeout=MAX_WAIT)
