"""A database has restore points by default, and one command returns it to any of them with the system that wrote it."""

import re

hosts = [alpha, beta, gamma]
ROWS = "SELECT item FROM orders ORDER BY rowid"
ROOTS = "/nix/var/nix/gcroots/blixard"


def deploy(revision, migration):
    (runner,) = {add_migrating_runner(host, original, f"{migration}; SELECT '{revision}'") for host in hosts}
    apply(other, wanted | {"vms": {"shop": wanted["vms"]["shop"] | {"runners": [runner]}}}, revision)
    wait_for_runner(other, "shop-0", runner)
    return runner


def history():
    return json.loads(other.succeed("blixard vm history shop --json", timeout=MAX_WAIT))["history"]


def take_hourly_point(host):
    host.succeed("systemctl start blixard-restore-points", timeout=MAX_WAIT)
    point = history()[0]["data"]
    assert (point["trigger"], point["node"]) == ("schedule", host.name), point
    return point


def collect_garbage():
    """Also ends the day for which a host keeps any runner that it has used."""
    for host in hosts:
        # Unlike a runner that Nix has built, one that was added has no references.
        host.succeed(f"ln -sf /nix/store/*-migration.sql {original} {ROOTS}/..")
        host.succeed(f"rm -rf {ROOTS}/earlier", "nix-store --gc", timeout=MAX_WAIT)


def roll_back(when, runner):
    output = other.succeed(f"blixard vm rollback shop --to {shlex.quote(when)} --volumes --yes 2>&1", timeout=MAX_WAIT)
    wait_for_runner(other, "shop-0", runner)
    return output


with subtest("the schedule takes a point without an event, which has what the guest has just written"):
    start_all()
    wait_for_cluster(hosts)
    primary, other = wait_until_in_sync(hosts, "shop-0")
    for host in hosts:
        host.succeed("mkdir -p /srv/backup")
    wanted = manifest(other)
    original = wanted["vms"]["shop"]["runners"][0]
    sql(other, "shop-0", "CREATE TABLE orders (item); INSERT INTO orders VALUES ('apples')")
    good = deploy("900d0001", "SELECT 1")

    files = "mkdir /data/docs; cd /data/docs; echo text > plan; chmod 600 plan; ln -s plan latest; chown -hR 7:8 ."
    other.succeed(f"blixard exec shop '{files}'")
    hourly = take_hourly_point(primary)
    assert "OnCalendar=hourly" in primary.succeed("systemctl cat blixard-restore-points.timer")
    assert not re.search("restore point|snapshot of", other.succeed("blixard events"))
    assert "only automatic restore points" in other.fail("blixard volume rollback shop --restart --yes 2>&1")

with subtest("files go from that point straight back into the VM, with their owners, modes and links"):
    look = "blixard exec shop 'cd /data/docs; stat -c \"%n %u:%g %a %F\" . plan latest; cat plan'"
    before = other.succeed(look)
    other.succeed("blixard exec shop rm -r /data/docs")
    other.succeed("blixard cp --snapshot --at now -r shop:/data/docs shop:/data/", timeout=MAX_WAIT)
    assert (after := other.succeed(look)) == before, after

    other.succeed("blixard cp -r shop:/data/docs /run/docs", "blixard exec shop rm -r /data/docs")
    other.succeed("blixard cp -r /run/docs shop:/data/docs")
    assert (after := other.succeed(look)) == before, after

with subtest("an update destroys the rows, and further ones neither help nor remove the good point"):
    sql(other, "shop-0", "INSERT INTO orders VALUES ('pears')")
    deploy("bad00002", "DELETE FROM orders")
    for revision in ("f1c00003", "f1c00004"):
        latest = deploy(revision, "VACUUM")
    assert sql(other, "shop-0", ROWS) == ""

    timeline = [((entry["release"] or {}).get("revision"), (entry["data"] or {}).get("trigger")) for entry in history()]
    assert timeline[:8] == [("f1c00003", "update"), ("f1c00004", None), ("bad00002", "update"), ("f1c00003", None),
                            ("900d0001", "update"), ("bad00002", None), ("900d0001", "schedule"), (None, "update")], timeline

with subtest("one command brings back the rows with their system, which a garbage collection has spared"):
    collect_garbage()
    primary.succeed(f"test -e {good}")
    other.fail(f"test -e {good}")

    output = roll_back("900d", good)
    assert sql(other, "shop-0", ROWS).split() == ["apples", "pears"]
    for expected in ("revision 900d0001", "loses all later writes", "cannot fail over", "ends the rollback", "set aside as"):
        assert expected in output, output
    other.succeed(f"test -e {good}")

with subtest("the rollback can be undone"):
    other.succeed("blixard vm update shop")
    wait_for_runner(other, "shop-0", latest)
    aside = output.split("set aside as ")[1].split()[0]
    other.succeed(f"blixard volume restore-copy {aside} --on {primary.name} --restart --yes", timeout=MAX_WAIT)
    assert sql(other, "shop-0", ROWS) == ""

with subtest("after a move, a time selects the point on the previous host"):
    first, second = wait_until_in_sync(hosts, "shop-0")
    other.succeed(f"blixard vm move shop-0 --to {second.name} --yes", timeout=MAX_WAIT)
    primary, other = wait_until_in_sync(hosts, "shop-0")
    assert primary is second
    collect_garbage()
    first.succeed(f"test -e {good}")
    roll_back(other.succeed(f"date --date=@{hourly['createdAt'] // 1000} '+%F %T'").strip(), good)
    assert sql(other, "shop-0", ROWS).split() == ["apples"]

with subtest("after a failover, the point on the lost host is named, and works once that host has returned"):
    primary, other = wait_until_in_sync(hosts, "shop-0")
    sql(other, "shop-0", "INSERT INTO orders VALUES ('plums')")
    point = take_hourly_point(primary)["name"]
    sql(other, "shop-0", "DELETE FROM orders")
    wait_until_in_sync(hosts, "shop-0")
    primary.crash()
    wait_for_vm([other], "shop-0")
    refusal = other.fail(f"blixard vm rollback shop --to {point} --volumes --yes 2>&1")
    assert f"{primary.name}, which is unreachable" in refusal, refusal

    primary.start()
    wait_for_cluster(hosts)
    wait_until_in_sync(hosts, "shop-0")
    roll_back(point, good)
    assert sql(other, "shop-0", ROWS).split() == ["apples", "plums"]
