"""Two hosts back up to one REST server. Each failure of it is reported. The VMs are shell scripts."""

import re

VMS = "/var/lib/blixard/vms"
REPOSITORY = "/srv/served/blixard"
RESTIC = "restic --repo rest:http://192.168.1.1:8000/blixard --password-file /etc/blixard/cluster-secret --no-cache"
GUEST = "[ -e data.img ] || head -c 4M /dev/urandom > data.img; exec tail --follow /dev/null"
HOMES = {"db": alpha, "mail": beta}


def serve(options=""):
    alpha.execute("systemctl stop rest")
    alpha.succeed(f"systemd-run --unit rest rclone serve restic /srv/served --config /dev/null --addr :8000 {options}")
    alpha.wait_until_succeeds("nc -z localhost 8000")


def declaration(name, home):
    (runner,) = {add_stand_in_runner(host, name, "kvmtool", GUEST, 'kill "$MAINPID"') for host in machines}
    return {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False,
            "diskMiB": 8, "minHealthySeconds": 1, "host": home.name}


def backups(name):
    return json.loads(alpha.succeed(f"blixard volume backups {name} --json", timeout=MAX_WAIT))["backups"]


def back_up(name):
    return alpha.succeed(f"blixard volume backup {name} 2>&1", timeout=MAX_WAIT)


def jobs(operation):
    return [job for job in json.loads(alpha.succeed("blixard volume jobs --json"))["jobs"] if job["operation"] == operation]


def wait_for_problems(*codes):
    def look():
        return [problem for problem in status(alpha)["problemDetails"] if problem["code"].startswith("backup")]

    return wait_for(f"the problems {codes}", look, lambda seen: {problem["code"] for problem in seen} == set(codes))


def hold_lock(host):
    host.succeed(f"systemd-run --unit holder sh -c 'tail --follow /dev/null | {RESTIC} backup --stdin'")
    alpha.wait_until_succeeds(f"ls {REPOSITORY}/locks | grep -x '[0-9a-f]*'")


with subtest("the first backups of both hosts create one repository"):
    start_all()
    wait_for_cluster(machines, servers=1)
    for host in machines:
        host.wait_for_file("/run/blixard/offered")
    serve()
    apply(alpha, manifest(alpha) | {"vms": {name: declaration(name, home) for name, home in HOMES.items()}})
    alpha.wait_until_succeeds("test $(blixard volume ls | grep -c ' used ') = 2")
    back_up("")
    assert len(alpha.succeed(f"ls {REPOSITORY}/keys").split()) == 1
    assert {job["node"] for job in jobs("initialize")} == {"alpha"}
    alpha.wait_until_succeeds("blixard events | grep 'backup of mail-0 succeeded'")

with subtest("another host's lock delays only retention, which names its holder"):
    hold_lock(beta)
    assert re.search(r"removes the old backups later, because of the restic lock of PID \d+ on beta", back_up("db"))
    wait_for("the wait", lambda: alpha.execute("blixard status")[1],
             lambda said: "forget of db-0 on alpha: waiting (" in said)
    plan = alpha.succeed("blixard volume restore db --restart 2>&1", timeout=MAX_WAIT)
    assert f"from backup {backups('db')[1]['name']}, made on alpha" in plan, plan
    beta.succeed("systemctl kill --signal INT holder")
    wait_for("the retention", lambda: jobs("forget")[0]["state"], lambda state: state == "succeeded")
    assert len(backups("db")) == 1

with subtest("the first host prunes for all"):
    beta.succeed("systemctl start blixard-backup-restic-prune", timeout=MAX_WAIT)
    wait_for("the prune", lambda: row(jobs("prune"), "node", "alpha")["state"], lambda state: state == "succeeded")
    assert "alpha prunes the repository" in row(jobs("prune"), "node", "beta")["message"]
    assert "the repository was pruned" in alpha.succeed("blixard volume prune", timeout=MAX_WAIT)

with subtest("retention in an append-only repository is reported until it is switched off"):
    serve("--append-only")
    back_up("db")
    (problem,) = wait_for_problems("backup-retention-failed")
    assert "restic.forget = false" in problem["hint"], problem
    config = alpha.root / "etc/blixard/config.toml"
    config.write_text(config.read_text().replace("initialize = true", "initialize = true\nforget = false"))
    assert "warning" not in back_up("db")
    wait_for_problems()

with subtest("a server that is down is not damage, and restic's error is shown"):
    alpha.succeed("systemctl stop rest")
    said = alpha.fail("blixard volume verify db 2>&1", timeout=MAX_WAIT)
    assert "connection refused" in said.split("error: ")[-1], said
    wait_for_problems("backup-failed")

with subtest("a backup that a crash interrupts is reported, and an operator lists the backups meanwhile"):
    started = json.loads(alpha.succeed("blixard volume backup mail --no-wait --json"))["jobs"][0]["id"]
    wait_for("the retry", lambda: row(jobs("backup"), "id", started)["progress"], lambda seen: seen and seen["detail"])
    beta.crash()
    serve()
    wait_for("the loss", lambda: row(status(alpha)["nodes"], "name", "beta")["alive"], lambda is_alive: not is_alive)
    operator = "blixard --host 192.168.1.1 --identity /run/oncall.pem volume"
    alpha.succeed("cd /run; blixard user add oncall --role operator", "blixard volume verify db --latest", timeout=MAX_WAIT)
    said = alpha.succeed(f"{operator} backups mail 2>&1", timeout=MAX_WAIT)
    assert "beta" in said and "may not know that a backup is damaged" in said, said
    assert "requires the role admin" in alpha.fail(f"{operator} backup db 2>&1")
    code, said = alpha.execute(f"{operator} verify db --boot 2>&1", timeout=MAX_WAIT)
    assert code == 1 and "requires the role admin" in said, (code, said)
    wait_for_problems()
    beta.start()
    (problem,) = wait_for_problems("backup-failed")
    assert "mail-0 failed, or was interrupted" in problem["message"], problem
    wait_for("the event", lambda: alpha.succeed("blixard events --vm mail"),
             lambda seen: seen.count("crashed or rebooted") == 1)
    alpha.wait_until_succeeds("blixard volume backups mail --on beta")
    follow_hint(alpha, problem, "volume backup")

with subtest("damage that a host without the volumes finds is reported, and no host forgets it"):
    alpha.succeed(f"cp -a {REPOSITORY}/data /srv/intact",
                  f"find {REPOSITORY}/data -type f -size +1M -exec shred --exact --iterations 1 --force {{}} +")
    serve()
    alpha.fail("blixard volume verify db --latest --on beta", timeout=MAX_WAIT)
    (problem,) = wait_for_problems("backup-damaged")
    assert problem["message"].startswith("db-0 "), problem
    wait_for("the records", lambda: {job["state"] for job in jobs("record-damage")}, lambda seen: seen == {"succeeded"})
    alpha.succeed(f"cp -a /srv/intact/. {REPOSITORY}/data")
    serve()
    alpha.succeed("blixard volume verify db", timeout=MAX_WAIT)
    wait_for_problems()
    assert {backup["unverified"] for backup in backups("mail")} == {True}

with subtest("a repository that has vanished is reported, although it is created again"):
    alpha.succeed(f"rm -r {REPOSITORY}")
    serve()
    assert "have vanished" in back_up("mail")
    wait_for_problems("backup-missing")

with subtest("damage that a prune finds is still reported after a reboot, and no new backup hides it"):
    alpha.succeed(f"find {REPOSITORY}/data -type f -size +1M -delete")
    serve()
    alpha.fail("blixard volume prune", timeout=MAX_WAIT)
    alpha.wait_for_file(f"{VMS}/.volumes/.prune-failure.json")
    alpha.crash()
    alpha.start()
    wait_for_cluster(machines, servers=1)
    wait_for_problems("backup-missing", "backup-damaged")
    serve()
    assert "reuses damaged data" in alpha.fail("blixard volume backup mail 2>&1", timeout=MAX_WAIT)
