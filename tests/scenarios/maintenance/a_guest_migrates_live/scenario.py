"""Moves, drains and reboots keep a guest running: it has one boot and one TCP connection throughout."""

import threading

from ledger import NetworkLedger

time_limit(400)
hosts = [alpha, beta, gamma]


def other_than(*excluded):
    return next(host for host in hosts if host not in excluded)


def shown(instance):
    return row(status(alpha)["vms"], "instance", instance)


def check_boots():
    assert {instance: wait_for_answer(alpha, instance) for instance in boots} == boots, "a guest has booted again"


def begin_slow_migration(target):
    alpha.succeed(f"blixard vm move cache --to {target.name} --live --bandwidth-mib 1 --no-wait --yes")
    wait_for("progress", lambda: shown("cache-0").get("migration") or {}, lambda seen: seen.get("sentBytes"))


def change_cache(**fields):
    wanted["vms"]["cache"] |= fields
    apply(alpha, wanted)


def lease(host):
    return row(status(alpha)["nodes"], "name", host.name)


def power_on_again(host):
    """Stands in for the firmware: a rig host that shuts down would stay off."""
    host.wait_for_shutdown(len(hosts) * MAX_WAIT)  # its turn may be the last
    host.start()


with subtest("three guests run, and one writes to a replicated volume for a client"):
    network.attach_rig()
    ledger = NetworkLedger(hosts, "mail-0")
    start_all()
    wait_for_cluster(hosts)
    wanted = manifest(alpha)
    source = wait_for_vm(hosts, "cache-0")
    wait_for_vm(hosts, "web-0")
    ledger.wait_for_writes()
    boots = {instance: wait_for_answer(alpha, instance) for instance in ("cache-0", "mail-0")}

with subtest("a guest that cannot migrate names the fix beforehand"):
    fix = 'share the Nix store with proto = "virtiofs"'
    wait_for("the fix", lambda: " ".join(alpha.succeed("blixard explain web").split()), lambda said: fix in said)
    there = wait_for_vm(hosts, "web-0")
    plan = " ".join(alpha.succeed(f"blixard node drain {there.name} --dry-run 2>&1").split())
    assert fix in plan, plan
    for command in (f"vm move web --to {other_than(there).name}", f"node drain {there.name}"):
        said = " ".join(alpha.fail(f"blixard {command} --live --yes 2>&1").split())
        assert "cannot migrate web-0 live" in said and fix in said, said
    del wanted["vms"]["web"]
    apply(alpha, wanted)

with subtest("a move keeps the guest's memory, its login and its console, and reports the pause"):
    alpha.succeed("blixard ssh cache 'echo kept > /in-memory'", timeout=MAX_WAIT)
    target = other_than(source)
    pause_ms = migrate(alpha, "cache-0", target)
    assert wait_for_no_migration(hosts, "cache-0") is target
    check_boots()
    assert [run.host for run in pulses.runs["cache-0"]] == [source.name, target.name]
    assert "Failed with result" not in source.succeed("journalctl --unit 'blixard-*@cache-0.service'")
    before, after = pulses.runs["cache-0"]
    print(f"  the guest was silent for {(after.first - before.last) * 1000:.0f} ms; reported pause: {pause_ms} ms")
    assert pause_ms > 0
    # The limit is 85% of the 10 Gbit/s that a veth pair reports.
    source.wait_until_succeeds("journalctl --unit blixard-relay | grep 'sending a guest.*limit_mib=1013 '", timeout=MAX_WAIT)
    assert source.succeed("blixard ssh cache 'cat /in-memory; echo moved > /dev/console'", timeout=MAX_WAIT) == "kept\n"
    wait_for("the logs", lambda: source.succeed("blixard logs cache"), lambda text: "moved" in text)
    source.succeed("mkfifo /run/keys && blixard console cache-0 <> /run/keys | grep -q moved", timeout=MAX_WAIT)
    assert f"{pause_ms} ms" in alpha.succeed("blixard events --vm cache")
    source = target

with subtest("a cancelled migration leaves the guest on its source"):
    begin_slow_migration(other_than(source))
    alpha.succeed("blixard vm move cache --cancel")
    assert row(status(alpha)["vms"], "instance", "cache-0")["migration"] is None
    assert wait_for_no_migration(hosts, "cache-0") is source
    check_boots()

with subtest("a migration that does not converge gives up, and says so"):
    change_cache(migration={"timeoutSeconds": 2})
    said = alpha.fail(f"blixard vm move cache --to {other_than(source).name} --bandwidth-mib 1 --yes 2>&1", timeout=MAX_WAIT)
    assert "was not copied within 2 s" in " ".join(said.split()), said
    assert wait_for_no_migration(hosts, "cache-0") is source
    change_cache(migration={})
    check_boots()

with subtest("a paused guest stays paused"):
    alpha.succeed("blixard vm pause cache", timeout=MAX_WAIT)
    runs, source = len(pulses.runs["cache-0"]), other_than(source)
    migrate(alpha, "cache-0", source)
    assert wait_for_no_migration(hosts, "cache-0") is source
    wait_for_state(alpha, "cache-0", "paused")
    assert len(pulses.runs["cache-0"]) == runs
    alpha.succeed("blixard vm resume cache", timeout=MAX_WAIT)
    check_boots()
    assert wait_for_state(alpha, "cache-0", "running")["lastExit"] is None, "a discarded hypervisor is no exit of the guest"

with subtest("a guest with a replicated volume migrates to its standby once no job uses the volume"):
    primary, standby = wait_until_in_sync(hosts, "mail-0")
    # A backup holds this lock.
    primary.succeed("mkfifo /run/done; systemd-run flock /var/lib/blixard/vms/.volumes/mail-0.lock cat /run/done")
    primary.wait_until_fails("flock --nonblock /var/lib/blixard/vms/.volumes/mail-0.lock true", timeout=MAX_WAIT)
    alpha.succeed(f"blixard vm move mail --to {standby.name} --live --no-wait --yes")
    wait_for("its turn", lambda: shown("mail-0").get("migration") or {}, lambda seen: seen.get("phase") == "copying")
    primary.succeed("echo > /run/done")
    assert wait_for_no_migration(hosts, "mail-0") is standby
    ledger.wait_for_writes()
    assert wait_until_in_sync(hosts, "mail-0")[0] is standby
    alpha.succeed("blixard volume verify mail --standby", timeout=MAX_WAIT)

with subtest("a paused guest gets a new copy too, so it can migrate again"):
    alpha.succeed("blixard vm pause mail", timeout=MAX_WAIT)
    for _ in range(2):
        copy = wait_for("a copy", lambda: standby_of(alpha, "mail-0"), lambda seen: seen.get("state") == "in-sync")
        migrate(alpha, "mail-0", named(hosts, copy["host"]))
    alpha.succeed("blixard vm resume mail", timeout=MAX_WAIT)
    ledger.wait_for_writes()

with subtest("a rolling reboot of its primary and its standby drops no connection"):
    pair = wait_until_in_sync(hosts, "mail-0")
    threads = [threading.Thread(target=power_on_again, args=(host,), daemon=True) for host in pair]
    for thread in threads:
        thread.start()
    alpha.succeed(f"blixard rollout reboot {pair[0].name} {pair[1].name}")
    for thread in threads:
        thread.join()
    wait_for_cluster(hosts)
    wait_for("the end of it", lambda: status(alpha), lambda seen: seen["reboots"] is None)
    ledger.wait_for_writes()
    check_boots()

with subtest("a host that shuts down hands its guests over"):
    primary, _ = wait_until_in_sync(hosts, "mail-0")
    before = lease(primary)["epoch"]
    primary.succeed("systemctl reboot --no-block")
    power_on_again(primary)
    wait_for_cluster(hosts)
    wait_for("its new lease", lambda: lease(primary), lambda now: now["lease"] == "armed" and now["epoch"] > before)
    ledger.wait_for_writes()
    check_boots()
    assert len(ledger.runs) == 1, "the client has had to connect again"

with subtest("--no-live restarts the guest, which finds every record on its new host"):
    _, standby = wait_until_in_sync(hosts, "mail-0")
    alpha.succeed(f"blixard vm move mail --to {standby.name} --no-live --yes", timeout=MAX_WAIT)
    wait_for("another boot", lambda: wait_for_answer(alpha, "mail-0"), lambda seen: seen != boots["mail-0"])
    assert ledger.wait_for_writes() is ledger.runs[1]

with subtest("a forced stop ends both hypervisors of a migration"):
    begin_slow_migration(other_than(wait_for_no_migration(hosts, "cache-0")))
    alpha.succeed("blixard vm stop cache --force", timeout=MAX_WAIT)
    for host in hosts:
        host.wait_until_fails("pgrep -f '[-]name cache-0 '", timeout=MAX_WAIT)
