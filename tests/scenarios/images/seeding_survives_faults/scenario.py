"""Faults during a seeding or a reseed. A volume is complete or absent, and only a reseed that succeeds replaces it.

The guest prints which disk it has booted from. The runner's `xz` does not exit while /srv/tools/hold exists.
"""

from guests.qmp import Monitor
from image_vms import boot_sector, image_manifest, write
from power import Power

time_limit(600)
hosts = [alpha, beta, gamma]
power = Power(hosts)
VM = "seeded-0"
DIRECTORY = f"/var/lib/blixard/vms/{VM}"
HELD_XZ = b'#!/bin/sh\n/usr/bin/xz "$@" || exit\n/usr/bin/tail --follow=name /srv/tools/hold > /dev/null 2>&1\nexit 0\n'
IS_HELD = "pgrep -f '[/]srv/tools/xz'"
FILLER = "/var/lib/blixard/filler"


def declare(name):
    """Declares the VM with a source whose guest prints its name."""
    for host in hosts:
        write(host, f"/srv/{name}", boot_sector(f"disk {name}"))
        host.succeed(f"cd /srv; truncate -s 2M {name}; xz --force {name}")
    wanted = image_manifest(hosts, {"seeded": f"/srv/{name}.xz"})
    (runner,) = wanted["vms"]["seeded"]["runners"]
    change = "sed -i 's|^#: path |&/srv/tools:|' bin/blixard-volumes"
    (held,) = {add_changed_runner(host, runner, change) for host in hosts}
    wanted["vms"]["seeded"]["runners"] = [held]
    apply(alpha, wanted)


def change_source(name, primary):
    """Declares another source, which does not restart the guest."""
    before = process(primary, VM)
    declare(name)
    wait_for("the update", lambda: status(primary)["updates"], [].__eq__)
    assert process(primary, VM) == before


def boots(host):
    return host.execute(f"journalctl --all --boot --identifier {VM} --output cat | grep -aoP '^disk \\K\\w+'")[1].split()


def wait_for_boot(host, earlier):
    """Returns the name of the disk that the guest boots from next."""
    return wait_for("a boot", lambda: boots(host), lambda seen: len(seen) > len(earlier))[-1]


def sectors(host):
    return host.execute(f"sha256sum {DIRECTORY}/root.img {DIRECTORY}.given-up-*/root.img")[1]


def begin_reseed(via, primary):
    """Starts a reseed that is held. Returns the job's id."""
    primary.succeed("touch /srv/tools/hold")
    (started,) = json.loads(via.succeed("blixard volume reseed seeded --restart --yes --no-wait --json"))["jobs"]
    primary.wait_until_succeeds(IS_HELD)
    return started["id"]


def wait_for_job(host, job):
    def look():
        return row(json.loads(host.execute("blixard volume jobs --json")[1] or '{"jobs": []}')["jobs"], "id", job)

    ended = wait_for(f"the job {job} to end", look, lambda seen: seen.get("state") not in (None, "queued", "running"))
    assert ended["operation"] == "reseed", ended
    return ended


with subtest("a power cut during the seeding leaves no volume"):
    start_all()
    for host in hosts:
        host.succeed("mkdir -m 755 /srv/tools; touch /srv/tools/hold")
        write(host, "/srv/tools/xz", HELD_XZ)
        host.succeed("chmod 755 /srv/tools/xz")
    wait_for_cluster(hosts)
    declare("first")
    (primary,) = wait_for("the seeding", lambda: [host for host in hosts if host.execute(IS_HELD)[0] == 0], bool)
    others = [host for host in hosts if host is not primary]
    lead_from(others[0], hosts)
    power.cut(primary)
    primary.start()
    primary.wait_until_succeeds(IS_HELD)
    primary.fail(f"ls {DIRECTORY}/*.img")
    primary.wait_until_succeeds(f"blixard logs {VM} | grep 'creating root.img from /srv/first.xz'", timeout=MAX_WAIT)

with subtest("a stop ends the seeding"):
    others[0].succeed("blixard vm stop seeded --wait", timeout=MAX_WAIT)
    primary.fail(IS_HELD, f"ls {DIRECTORY}/*.img")

with subtest("a full disk is reported, and the VM starts once there is room"):
    for host in hosts:
        host.succeed("rm /srv/tools/hold")
    primary.succeed(f"fallocate -l $(($(df --output=avail -B1 /var/lib/blixard | tail -1) - (1 << 20))) {FILLER}")
    others[0].succeed("blixard vm start seeded")
    primary.wait_until_succeeds(f"blixard logs {VM} | grep 'cannot create root.img.*has only 0 MiB free'", timeout=MAX_WAIT)
    primary.fail(f"ls {DIRECTORY}/*.img")
    primary.succeed(f"rm {FILLER}")
    assert wait_for_boot(primary, []) == "first"
    assert wait_until_in_sync(hosts, VM)[0] is primary

with subtest("a reboot of the guest keeps its hypervisor"):
    before, earlier = process(primary, VM), boots(primary)
    Monitor(str(primary.path(f"{DIRECTORY}/{VM}.sock"))).execute("system_reset")
    assert wait_for_boot(primary, earlier) == "first"
    assert process(primary, VM) == before
    assert wait_until_in_sync(hosts, VM)[0] is primary

with subtest("a reseed that is cancelled or killed changes nothing, and excludes a second one"):
    change_source("second", primary)
    before = process(primary, VM), sectors(primary)
    job = begin_reseed(others[0], primary)
    assert "is in progress" in others[1].fail("blixard volume reseed seeded --restart --yes 2>&1", timeout=MAX_WAIT)
    others[1].succeed(f"blixard volume cancel {job}")
    assert wait_for_job(others[0], job)["state"] == "cancelled"
    primary.wait_until_fails(IS_HELD, timeout=MAX_WAIT)
    job = begin_reseed(others[0], primary)
    primary.succeed("kill -KILL $(ps -o ppid= -p $(pgrep -f '[g]ate seed'))")
    assert wait_for_job(others[0], job)["state"] == "failed"
    primary.wait_until_fails(IS_HELD, timeout=MAX_WAIT)
    assert (process(primary, VM), sectors(primary)) == before

with subtest("a reseed is refused if the source changes meanwhile"):
    job = begin_reseed(others[0], primary)
    change_source("third", primary)
    primary.succeed("rm /srv/tools/hold")
    assert wait_for_job(others[0], job)["state"] == "failed"
    assert sectors(primary) == before[1]

with subtest("a power cut during a reseed fails over to the old disk"):
    _, standby = wait_until_in_sync(hosts, VM)
    lead_from(standby, hosts)
    begin_reseed(standby, primary)
    power.cut(primary)
    assert wait_for_boot(standby, []) == "first"
    primary.start()
    primary.succeed("rm /srv/tools/hold")
    primary, _ = wait_until_in_sync(hosts, VM)
    assert primary is standby
    wait_for("the cleanup after the power cut", lambda: status(primary)["volumeJobs"], lambda jobs: jobs == [])
    others = [host for host in hosts if host is not primary]

with subtest("a reseed continues through a restart of the agent and a change of the leader"):
    lead_from(primary, hosts)
    earlier = boots(primary)
    job = begin_reseed(others[0], primary)
    lead_from(others[0], hosts)
    primary.succeed("systemctl kill --signal KILL blixard; rm /srv/tools/hold")
    assert wait_for_job(others[0], job)["state"] == "succeeded"
    assert wait_for_boot(primary, earlier) == "third"

with subtest("the standby has the new disk"):
    _, standby = wait_until_in_sync(hosts, VM)
    lead_from(standby, hosts)
    earlier = boots(standby)
    power.cut(primary)
    assert wait_for_boot(standby, earlier) == "third"
    primary.start()
    primary, _ = wait_until_in_sync(hosts, VM)
    others = [host for host in hosts if host is not primary]

with subtest("without a quorum, a reseed changes nothing"):
    change_source("fourth", primary)
    before = sectors(primary)
    job = begin_reseed(primary, primary)
    network.partition(*[[host.name] for host in hosts])
    wait_for("the fence", lambda: is_suspended(primary, VM), bool)
    primary.succeed("rm /srv/tools/hold")
    assert "no quorum" in wait_for_job(primary, job)["message"]
    network.heal()
    assert wait_until_in_sync(hosts, VM)[0] is primary
    assert sectors(primary) == before
