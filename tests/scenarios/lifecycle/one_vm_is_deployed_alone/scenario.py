"""`deploy --vm` changes one VM without a switch, and leaves no drift. The apps, Nix, SSH and sudo are real."""

import random
import re
import shutil

from install import TESTS
from workstation import Workstation

# It runs about thirty deployments.
time_limit(720)
hosts = [alpha, beta, gamma]
AMENDMENTS = "/nix/var/nix/gcroots/blixard-amended"
PROFILE = "/nix/var/nix/profiles/system"
KILLED = -9
IMAGE_BYTES = 16 << 20
workstation = Workstation(scratch / "home", hosts)
shutil.copy(TESTS / "scenarios/lifecycle/one_vm_is_deployed_alone/stand-in.nix", workstation.flake / "flake.nix")


def edit(web, db, **others):
    """Commits these editions of the VMs. A return to an earlier one of `db` waits for most hosts, because it has data."""
    vms = {"web": {"edition": web}, "db": {"edition": db, "fields": {"diskMiB": 1}}} | others
    (workstation.flake / "vms.json").write_text(json.dumps(vms))
    return workstation.commit()[:10]


def deploy(*arguments, code=0, **faults):
    actual, said = workstation.run("deploy", *arguments, **faults)
    assert actual == code and "Traceback" not in said, said
    return said


def starts(vm):
    """Returns the edition of each start of a VM, in order."""
    lines = []
    for host in hosts:
        lines += host.succeed("journalctl --sync; journalctl --output short-unix").splitlines()
    return [int(found[1]) for line in sorted(lines) if (found := re.search(rf": started {vm} (\d+)", line))]


def expect(web, db):
    """Checks all starts so far, and that no host has a problem with its manifest."""
    wait_for("the starts", lambda: [starts("web"), starts("db")], lambda seen: len(sum(seen, [])) >= len(web + db))
    wait_for_health(alpha)
    for host in hosts:
        host.wait_for_file("/run/blixard/offered")
    listed = json.loads(alpha.succeed("blixard manifest ls --json"))
    assert {host.succeed("cat /run/blixard/offered") for host in hosts} == {listed["heads"][-1]["hash"]}, listed
    assert listed["held"] == [], listed
    assert [starts("web"), starts("db")] == [web, db], [starts("web"), starts("db")]


def images_sent(*arguments):
    """Deploys, and returns the most that a host has received, as a multiple of a store image's size."""
    counter = "cat /sys/class/net/eth1/statistics/rx_bytes"
    before = {host: int(host.succeed(counter)) for host in hosts}
    said = deploy(*arguments)
    assert "whole store images" not in said, said
    return max(int(host.succeed(counter)) - before[host] for host in hosts) / IMAGE_BYTES


def reboot(host):
    host.start()
    host.wait_for_open_port(22)
    wait_for_cluster(hosts)


with subtest("a full deployment through sudo, during garbage collections on the workstation"):
    network.attach_rig()
    start_all()
    workstation.admit()
    wait_for_cluster(hosts)
    wait_for_leases(alpha)
    for host in hosts:
        host.succeed("install -D -m 600 /etc/blixard/cluster-secret /var/lib/secrets/blixard")
    first = edit(web=1, db=1)
    assert "from an older Blixard" in deploy("--vm", "web", code=1)
    assert sorted(re.findall(r"evaluating (\w+)", deploy(collects_garbage=True))) == ["db", "web"]
    expect(web=[1], db=[1])

with subtest("--vm evaluates and restarts only its VM, and says what changes"):
    second = edit(web=2, db=2)
    said = deploy("--vm", "web", "--dry-run")
    alpha.fail(f"test -e {AMENDMENTS}")
    changes = f"changes in web, from revision {first} to {second}:\n  server: 1.1 → 1.2\n  changed units: server.service\n"
    assert changes in said, said
    said = deploy("--vm", "web", collects_garbage=True)
    assert changes in said and re.findall(r"evaluating (\w+)", said) == ["web"] and "switching" not in said, said
    expect(web=[1, 2], db=[1])

with subtest("a garbage collection, a failover, reboots and an agent's restart keep the change"):
    for host in hosts:
        host.succeed("nix-store --gc", "journalctl --sync")
    lost = named(hosts, wait_for_state(alpha, "web-0", "running")["node"])
    with_data = named(hosts, wait_for_state(alpha, "db-0", "running")["node"])
    assert lost is not with_data
    (other,) = set(hosts) - {lost, with_data}
    lead_from(with_data, hosts)
    lost.crash()
    wait_for("the failover", lambda: row(status(other)["vms"], "instance", "web-0"),
             lambda vm: vm.get("state") == "running" and vm["node"] != lost.name)
    reboot(lost)
    moved = [2] if is_active(other, "web-0") else []
    other.shutdown()
    reboot(other)
    with_data.succeed("systemctl restart blixard")
    web = [1, 2, 2, *moved]
    expect(web, db=[1])

with subtest("a switch to the same system warns, and a full deployment of the same VMs restarts none"):
    said = alpha.succeed(f"{PROFILE}/bin/switch-to-configuration switch 2>&1")
    assert "`deploy --vm` stay in effect" in said, said
    edit(web=2, db=1)
    deploy()
    expect(web, db=[1])
    for host in hosts:
        host.fail(f"test -e {AMENDMENTS}/$(sha256sum < /etc/blixard/manifest.json | cut -d ' ' -f 1).json")

with subtest("a change that hosts depend on is refused by name"):
    edit(web=3, db=1, mail={"edition": 1, "summary": {"needs": []}})
    assert "mail is a new VM" in deploy("--vm", "mail", code=1)
    assert "use one of: db, mail, web" in deploy("--vm", "${wbe}", code=1)
    (workstation.flake / "vms.json").write_text('{"web": {"edition": 3, "summary": {"needs": ["file:/run/key"]}}}')
    assert "changes of web: secret /run/key" in deploy("--vm", "web", code=1)
    (workstation.flake / "vms.json").write_text('{"web": {"edition": 3, "fields": {"vcpus": 0}}}')
    assert "vcpus" in deploy("--vm", "web", code=1)

with subtest("the next deployment completes one that was killed, and keeps its change"):
    edit(web=3, db=2)
    deploy("--vm", "db", code=KILLED, kill_after="^set -- keep", count=2)
    deploy("--vm", "db", code=KILLED, kill_after="^set -- amend")
    wait_for("the update of db", lambda: starts("db"), lambda seen: seen == [1, 2])
    deploy("--vm", "web", code=KILLED, kill_after="^set -- amend", count=2)
    deploy("--vm", "web")
    web.append(3)
    expect(web, db=[1, 2])

with subtest("a full deployment of the earlier source undoes the changes, even if it is killed once"):
    edit(web=2, db=1)
    deploy(code=KILLED, kill_after="^set -- undo")
    deploy()
    web.append(2)
    expect(web, db=[1, 2, 1])
    for host in hosts:
        host.fail(f"ls {AMENDMENTS} | grep microvm-qemu-db")

with subtest("a host that was skipped gets the runner that it has missed, whatever the flake declares"):
    edit(web=4, db=3)
    (skipped, *_) = [host for host in hosts if not is_active(host, "db-0")]
    deploy("--vm", "db", "--skip", skipped.name)
    edit(web=4, db=9)
    said = deploy("--vm", "web")
    assert f"{skipped.name}: copying the runners of db from" in said, said
    assert "changes in web" in said and "changes in db" not in said, said
    skipped.succeed("grep -qs 'started db 3' /nix/store/*-microvm-qemu-db/bin/microvm-run")
    edit(web=4, db=3)
    web.append(4)
    expect(web, db=[1, 2, 1, 3])

with subtest("a manifest that no host has is not amended, and a full deployment replaces it"):
    alpha.succeed("blixard manifest rollback --yes")
    web.append(2)
    wait_for("the rollback", lambda: starts("web"), lambda seen: seen == web)
    assert "none of these hosts has" in deploy("--vm", "db", code=1)
    said = deploy()
    assert "server: 1.2 → 1.4" in said and re.search("web was rolled back.*the same packages and units again", said), said
    # This time, neither the hosts' systems nor an amendment change.
    alpha.succeed("blixard manifest rollback --yes")
    web += [4, 2]
    wait_for("the rollback", lambda: starts("web"), lambda seen: seen == web)
    deploy()
    web.append(4)
    expect(web, db=[1, 2, 1, 3])

with subtest("an amendment does not return with the manifest that it has amended"):
    edit(web=5, db=3)
    deploy("--vm", "web")
    edit(web=6, db=3)
    deploy(code=KILLED, kill_after="switch-to-configuration boot", count=3)
    edit(web=4, db=3)
    deploy()
    expect([*web, 5, 6, 4], db=[1, 2, 1, 3])

with subtest("a rollback of the hosts undoes the last full deployment, and not the --vm before it"):
    edit(web=4, db=4)
    deploy("--vm", "db")
    edit(web=7, db=5)
    deploy()
    for host in hosts:
        host.succeed("nix-store --gc")
    for host in hosts:
        said = host.succeed(f"nix-env --profile {PROFILE} --rollback", f"{PROFILE}/bin/switch-to-configuration switch 2>&1")
        assert "`deploy --vm` stay in effect" in said, said
    expect([*web, 5, 6, 4, 7, 4], db=[1, 2, 1, 3, 4, 5, 4])
    assert "warning: db was rolled back" in deploy("--vm", "db", "--dry-run")

with subtest("the name of a VM leads to the restore of its volumes, even if a file has that name too"):
    said = alpha.fail("cd /root; blixard backup db; blixard restore db 2>&1")
    assert "`blixard volume restore db`" in said, said

with subtest("a host receives one whole store image, and then only differences"):
    (workstation.flake / "guest-packages").write_bytes(random.Random(1).randbytes(IMAGE_BYTES))
    edit(web=8, db=6)
    sent = images_sent()
    assert 1 < sent < 1.5, sent
    edit(web=10, db=6)
    # This includes the cluster's own traffic.
    sent = images_sent("--vm", "web")
    assert sent < 0.25, sent
    for host in hosts:
        assert len(host.succeed("ls /nix/store/*.erofs").split()) == 3
        host.succeed("nix-store --verify-path /nix/store/*.erofs", "rmdir /nix/var/nix/gcroots/blixard-copies")

with subtest("a login without sudo is named"):
    beta.succeed("rm /etc/sudoers.d/admin")
    assert "`ssh admin@192.168.1.2 sudo true` needs no password" in deploy("--vm", "web", code=1)
