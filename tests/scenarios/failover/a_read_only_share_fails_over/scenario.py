"""A VM with a read-only virtiofs share runs on the hosts where the VM user can read the directory, and on no other."""

import re

hosts = [alpha, beta, gamma]
SHARE = "blixard-directories@files-0.service"
# The rig's guest mounts its share of /srv/files at /www/data. This is what modules/guest/replica.nix does to a runner.
WITH_DIRECTORY_SHARE = """
    sed -i s,files-0-data.sock,files-0/0, bin/microvm-run share/microvm/virtiofs/data/socket
    daemon='/usr/bin/virtiofsd --shared-dir=/srv/files --readonly --inode-file-handles=never --fd=0 --sandbox=none'
    printf '#!/bin/sh\\nexec %s\\n' "$daemon" > bin/blixard-directory-share-0
    chmod 755 bin/blixard-directory-share-0
""".strip()


def fetch(host, name):
    return host.execute(f"curl -sf -m 2 http://{address('files-0')}/data/{name}")[1]


def wait_for_share(host):
    """Waits until the guest serves the file of this host."""
    wait_for("the guest to read", lambda: fetch(host, "host"), lambda text: text == f"{host.name}\n")


def leftovers(host):
    units = host.succeed(f"systemctl list-units --state=active,deactivating --no-legend {SHARE}")
    return units + host.execute("pgrep -a virtiofsd; ls -d /run/blixard-shares/*files* /run/blixard/vms/*shares")[1]


start_all()
wait_for_cluster(hosts)
wait_for("armed fences", lambda: [it.get("lease") for it in status(alpha)["nodes"]], lambda seen: seen == ["armed"] * 3)
template = manifest(alpha)["vms"]["files"]
(runner,) = {add_changed_runner(host, template["runners"][0], WITH_DIRECTORY_SHARE) for host in hosts}

with subtest("a directory that is missing, or that the VM user cannot list or enter, does not count"):
    for host, mode in [(beta, "711"), (gamma, "744")]:
        host.succeed(f"install -d -m {mode} /srv/files && cd /srv/files && hostname > host && chmod 644 host")
        host.succeed("echo hunter2 > /srv/files/private && chmod 600 /srv/files/private")
    # The first unmet need is reported, so a host names the second only after it has checked both.
    declared = template | {"runners": [runner], "requires": {}, "needs": ["directory:/srv", "directory:/srv/files"]}
    apply(alpha, manifest(alpha) | {"vms": {"files": declared}})
    wait_for(
        "all hosts to be unfit",
        lambda: alpha.execute("blixard explain files")[1],
        lambda text: all(re.search(rf"{host.name}\b.*has no directory /srv/files that", text) for host in hosts),
    )

with subtest("the guest reads what the VM user can, and the log names a file that it cannot"):
    gamma.succeed("chmod 755 /srv/files")
    assert wait_for_vm(hosts, "files-0") is gamma
    wait_for_share(gamma)
    assert row(status(alpha)["vms"], "instance", "files-0")["failover"] == "automatic"
    assert fetch(gamma, "private") == ""
    assert "cannot read the shared file /srv/files/private" in gamma.succeed("blixard logs files")
    # The guest appends to this file at boot.
    gamma.fail("test -e /srv/files/boots")

with subtest("the daemon runs as the VM user, and sees no VM's disks"):
    daemon = gamma.succeed("pgrep -x virtiofsd").strip()
    assert gamma.succeed(f"stat -c %U /proc/{daemon}") == "blixard-vm\n"
    gamma.succeed("test -d /var/lib/blixard/vms/files-0")
    gamma.fail(f"test -d /proc/{daemon}/root/var/lib/blixard/vms/files-0")

with subtest("a daemon that exits restarts the VM"):
    before = gamma.get_unit_property(unit(gamma, "files-0"), "MainPID")
    gamma.succeed(f"kill -TERM {daemon}")
    wait_for("the VM to be killed", lambda: gamma.execute(f"test -e /proc/{before}")[0], lambda code: code != 0)
    wait_for_share(gamma)
    assert "virtiofsd exited while files-0 was running" in gamma.succeed("blixard logs files")

with subtest("a directory that becomes unreadable is reported, and the hinted restart shares its replacement"):
    def is_reported():
        return any(problem["code"] == "share-unavailable" for problem in status(alpha)["problemDetails"])

    assert not is_reported()
    gamma.succeed("chmod 700 /srv/files")
    problem = wait_for_problem(alpha, "share-unavailable")
    gamma.succeed("rm -r /srv/files && umask 022 && mkdir /srv/files && echo replaced > /srv/files/host")
    wait_for("the problem to clear", is_reported, lambda seen: not seen)
    follow_hint(alpha, problem, "vm restart")
    wait_for("the new directory", lambda: fetch(gamma, "host"), lambda text: text == "replaced\n")

with subtest("the VM fails over to the other host that has the directory"):
    beta.succeed("chmod 755 /srv/files")
    gamma.crash()
    assert wait_for_vm([alpha, beta], "files-0") is beta
    wait_for_share(beta)

with subtest("a stop leaves no daemon and no socket"):
    beta.succeed("blixard vm stop files")
    wait_for("the share to be gone", lambda: leftovers(beta), lambda seen: seen == "")
