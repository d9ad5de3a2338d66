"""What scenarios share. Both stages put this text before the scenario's, so it uses only the NixOS test driver's API.

A scenario reads the cluster as a person would: by `blixard status --json` on one of its hosts.
"""

import json
import os
import shlex
import time
from signal import ITIMER_REAL, getitimer

# Where guests answer HTTP; replica k of a VM is k further on. The guests of both stages are made so.
ADDRESSES = {"web": 100, "db": 110, "huge": 120, "files": 130, "disks": 140, "ledger": 150, "vault": 160, "shop": 170,
             "cache": 180, "assets": 190, "mail": 200, "archive": 220, "orders": 230, "wiki": 240}

# A guest in a NixOS VM has an emulated processor in an emulated or nested one, and can take five minutes to boot. A wait may span
# the shutdown of one guest and the boot of another. The rig sets a shorter limit.
MAX_WAIT = int(os.environ.get("BLIXARD_TEST_MAX_WAIT", "900"))

# The program behind that name, as a shell says it.
NIX_STORE = '"$(readlink -f "$(command -v nix-store)")"'


def within_limit(timeout):
    """Shortens a wait so that it reports its own failure, a moment before the rig's limit for the scenario would."""
    left = getitimer(ITIMER_REAL)[0]
    return min(timeout, max(int(left) - 3, 1)) if left else timeout


def poll_interval(waited):
    """Grows with the wait, because polling takes CPU time from the hosts."""
    return min(max(waited / 2, 0.1), 0.5)


def wait_for(what, look, enough, timeout=MAX_WAIT):
    """What `look` saw when it was `enough`. Fails with the last thing seen."""
    timeout = within_limit(timeout)
    start = time.monotonic()
    while True:
        seen = look()
        if enough(seen):
            return seen
        waited = time.monotonic() - start
        if waited > timeout:
            raise AssertionError(f"waited {timeout} s for {what}; last seen:\n{json.dumps(seen, indent=1)}")
        time.sleep(poll_interval(waited))


def uptime(host):
    """In seconds, by the host's own clock."""
    return float(host.succeed("cut -d' ' -f1 /proc/uptime"))


def status(host):
    """The cluster as this host's agent sees it; what it said instead of that under "unreachable"."""
    _, output = host.execute("blixard status --json", timeout=20)
    try:
        return json.loads(output)
    except ValueError:
        said = host.execute("blixard status 2>&1", timeout=20)[1]
        return {"cluster": {}, "nodes": [], "vms": [], "healthy": False, "problems": [], "unreachable": said}


def row(rows, key, value):
    """The row of a table of the status, or an empty one."""
    return next((row for row in rows if row[key] == value), {})


def cluster_of(hosts):
    """What every host says of the cluster itself."""
    seen = {host.name: status(host) for host in hosts}
    return {name: view["cluster"] or {"unreachable": view.get("unreachable")} for name, view in seen.items()}


def wait_for_cluster(hosts, servers=None):
    """Until these hosts agree on a cluster with a leader and a quorum, in which all vote, or so many; what they agree on."""
    servers = servers or len(hosts)

    def agree(seen):
        keys = ["id", "leader", "term", "quorum", "servers"]
        views = {tuple(view.get(key) for key in keys) for view in seen.values()}
        return len(views) == 1 and all(all(view) and view[-1] == servers for view in views)

    for host in hosts:
        host.wait_for_unit("blixard.service", timeout=MAX_WAIT)
    return wait_for("the hosts to agree on a leader", lambda: cluster_of(hosts), agree)[hosts[0].name]


def lead_from(host, hosts):
    """Makes a host the leader, so that no election outlasts a lease when another host fails on a busy machine."""
    if wait_for_cluster(hosts)["leader"] != host.name:
        host.succeed(f"blixard cluster transfer-leader {host.name}", timeout=MAX_WAIT)


def wait_for_health(host, timeout=MAX_WAIT):
    """Until the cluster is as declared; its status then."""
    return wait_for("a healthy cluster", lambda: status(host), lambda seen: seen["healthy"], timeout)


def wait_for_recovery(host):
    """Like `wait_for_health`, after so many faults that the status reports their repetition."""
    def errors():
        problems = status(host).get("problemDetails", [{"severity": "error", "code": "no status"}])
        return [it for it in problems if it["severity"] == "error" and it["code"] != "instance-fenced-repeatedly"]

    wait_for("the cluster to recover", errors, lambda seen: not seen)


def wait_for_problem(host, code):
    """Returns the first problem with this code, once there is one."""
    seen = wait_for(code, lambda: status(host).get("problemDetails", []), lambda seen: row(seen, "code", code))
    return row(seen, "code", code)


def follow_hint(host, problem, *choices):
    """For each choice, runs the first command in the problem's hint that contains it. Waits until the problem ends."""
    for choice in choices:
        commands = [part for part in problem["hint"].split("`") if part.startswith("blixard ") and choice in part]
        assert commands, f"no {choice} in the hint of {problem}"
        host.succeed(commands[0], timeout=MAX_WAIT)
    wait_for(f"the end of {problem['code']}", lambda: status(host).get("problemDetails", [problem]),
             lambda seen: all((it["code"], it["subject"]) != (problem["code"], problem["subject"]) for it in seen))


def wait_for_state(host, instance, state, timeout=MAX_WAIT):
    """Until an instance is in a state; its row of the status."""
    seen = wait_for(
        f"{instance} to be {state}",
        lambda: status(host),
        lambda seen: row(seen["vms"], "instance", instance).get("state") == state,
        timeout,
    )
    return row(seen["vms"], "instance", instance)


def wait_for_vm(hosts, instance):
    """Until an instance runs on one of these hosts and answers; that host, which is the only one."""
    names = [host.name for host in hosts]
    where = wait_for(
        f"{instance} to run on one of {names}",
        lambda: row(status(hosts[0])["vms"], "instance", instance),
        lambda vm: vm.get("state") == "running" and vm["node"] in names,
    )["node"]
    wait_for_answer(hosts[0], instance)
    active = [host.name for host in hosts if is_active(host, instance)]
    assert active == [where], f"{instance} is placed on {where}, and its unit is active on {active}"
    return named(hosts, where)


def named(hosts, name):
    return next(host for host in hosts if host.name == name)


def replace_nix_store(host, script):
    """Have nix-store be this shell script there; what it was is /run/nix-store."""
    host.succeed(
        f"cp {NIX_STORE} /run/nix-store",
        f"printf '#!/bin/sh\n{script}\n' > /run/instead; chmod 755 /run/instead",
        f"mount --bind /run/instead {NIX_STORE}",
    )


def address(instance):
    vm, _, replica = instance.rpartition("-")
    return f"192.168.1.{ADDRESSES[vm] + int(replica)}"


def answer(host, instance):
    """What a guest answers to this host, or nothing."""
    return host.execute(f"curl --silent --fail --max-time 2 http://{address(instance)}/", timeout=20)[1]


def wait_for_answer(host, instance):
    return wait_for(
        f"{instance} to answer HTTP at {address(instance)}", lambda: answer(host, instance), lambda text: instance in text
    )


def assert_init_answers(host, instance):
    """A guest's services keep answering after its PID 1 has crashed, as it may in a migration."""
    said = host.succeed(f"curl --silent --show-error --fail http://{address(instance)}/cgi-bin/init", timeout=MAX_WAIT)
    assert instance in said, f"the init of {instance} does not answer: {said}"


def sql(host, instance, statements):
    """Runs SQL on a guest with a database, once that accepts requests. Returns the rows, one per line."""
    post = f"curl --silent --show-error --fail-with-body http://{address(instance)}/cgi-bin/sql --data-binary"
    host.wait_until_succeeds(f"{post} 'SELECT 1' --connect-timeout 1", timeout=MAX_WAIT)
    return host.succeed(f"{post} {shlex.quote(statements)}", timeout=MAX_WAIT).strip()


def standby_of(host, instance):
    """Returns the standby of an instance in the host's status, or an empty table."""
    return row(status(host)["vms"], "instance", instance).get("standby") or {}


def wait_until_in_sync(hosts, instance):
    """Waits until an instance runs on one of these hosts with a copy in sync on another. Returns the primary and the standby."""
    names = {host.name for host in hosts}

    def is_in_sync(vm):
        standby = vm.get("standby") or {}
        return vm.get("state") == "running" and standby.get("state") == "in-sync" and {vm["node"], standby["host"]} <= names

    vm = wait_for(f"{instance} to be in sync", lambda: row(status(hosts[0])["vms"], "instance", instance), is_in_sync)
    return named(hosts, vm["node"]), named(hosts, vm["standby"]["host"])


def units(instance):
    """Those that it may have on a host, of either policy."""
    return [f"blixard-auto@{instance}.service", f"blixard-vm@{instance}.service"]


def list_vm_units(host, instance, options=""):
    """Returns those that are not inactive. `systemctl show` would make systemd load the others, which is slow."""
    listed = host.succeed(f"systemctl list-units --plain --no-legend --full {options} {' '.join(units(instance))}")
    return [line.split()[0] for line in listed.splitlines()]


def unit(host, instance):
    """The one that it has there; where it has none, any."""
    return [*list_vm_units(host, instance), units(instance)[0]][0]


def is_active(host, instance):
    return bool(list_vm_units(host, instance, "--state=active"))


def process(host, instance):
    """Which process the hypervisor is: its number and when it started, so that equal means the same run of the VM."""
    number = host.get_unit_property(unit(host, instance), "MainPID")
    return number + " started at " + host.succeed(f"cut -d' ' -f22 /proc/{number}/stat").strip()


def gc_root(instance):
    return f"/nix/var/nix/gcroots/blixard/{instance}"


def manifest(host):
    """The manifest that the host carries."""
    return json.loads(host.succeed("cat /etc/blixard/manifest.json"))


def apply(host, wanted, revision=None):
    """Give the cluster another manifest, by hand."""
    host.succeed(f"cat > /run/wanted.json <<'END'\n{json.dumps(wanted)}\nEND")
    return host.succeed("blixard apply /run/wanted.json" + (f" --revision {revision}" if revision else ""), timeout=MAX_WAIT)


def wait_for_runner(host, instance, runner):
    """Waits until an instance is running with this runner, and no update or rollback of any VM is under way."""
    def has_arrived(seen):
        vm = row(seen["vms"], "instance", instance)
        is_settled = all(update["state"] == "returned" for update in seen["updates"])
        return is_settled and (vm.get("runner"), vm.get("state")) == (runner, "running")

    wait_for(f"{instance} to run {runner}", lambda: status(host), has_arrived)


def wait_for_leases(host):
    """Waits until the fences of all hosts are armed."""
    wait_for("the leases", lambda: status(host)["nodes"], lambda nodes: all(one["lease"] == "armed" for one in nodes))


def declare_anew(hosts):
    """What these hosts carry, with all of it placed once each of them can run it: what is placed before isn't on the last."""
    wanted = manifest(hosts[0])
    apply(hosts[0], wanted | {"vms": {}})
    wait_for(
        "every host's fence to be armed",
        lambda: {host.name: row(status(hosts[0])["nodes"], "name", host.name).get("lease") for host in hosts},
        lambda seen: set(seen.values()) == {"armed"},
    )
    wait_for("every VM to be gone", lambda: status(hosts[0])["vms"], lambda seen: not seen)
    apply(hosts[0], wanted)


def add_changed_runner(host, runner, change="echo changed > share/microvm/note"):
    """The same runner under another store path, after these commands in a copy of it."""
    copy = "/run/changed/" + runner.split("-", 1)[1]
    return host.succeed(
        f"rm -rf {copy}; mkdir -p /run/changed && cp --recursive --no-dereference {runner} {copy}",
        f"chmod -R u+w {copy} && cd {copy} && {change}",
        f"nix-store --add {copy}",
    ).strip()


def add_migrating_runner(host, runner, statements):
    """Returns a new release of a guest with a database, which runs this SQL when it boots, and powers off if that fails."""
    host.succeed(f"printf %s {shlex.quote(statements)} > /run/migration.sql")
    migration = host.succeed("nix-store --add /run/migration.sql").strip()
    return add_changed_runner(host, runner, f"echo '#: migration {migration}' > bin/blixard-credentials")


def add_stand_in_runner(host, name, hypervisor, run, shutdown=None):
    """Adds a runner made of the shell scripts `run` and `shutdown` to the host's store, and returns its path."""
    files = {"share/microvm/hypervisor": hypervisor, "share/microvm/vsock-cid": "3", "bin/microvm-run": f"#!/bin/sh\n{run}"}
    if shutdown:
        files["bin/microvm-shutdown"] = f"#!/bin/sh\n{shutdown}"
    writes = [f"printf '%s\\n' {shlex.quote(text)} > {path}" for path, text in files.items()]
    steps = [f"mkdir -p /run/{name}/bin /run/{name}/share/microvm", f"cd /run/{name}", *writes, "chmod 755 bin/*"]
    return host.succeed(" && ".join([*steps, f"nix-store --add /run/{name}"])).strip()


def run_task(host, command):
    """Submit a task; its name."""
    return host.succeed(f"blixard task run --cpu 1 --memory 32 -- {command}", timeout=MAX_WAIT).strip()


def task(host, name):
    """The line about a task in this host's list, without the command, which could hold what is looked for."""
    lines = host.execute("blixard task ls", timeout=20)[1].splitlines()
    column = lines[0].find("COMMAND") if lines else 0
    return next((line[:column] for line in lines if line.split()[:1] == [name]), "")


def wait_for_task(host, name, state):
    """Until a task is in a state; the line about it."""
    return wait_for(f"{name} to be {state}", lambda: task(host, name), lambda line: state in line.split())


def wait_for_state_of_task(host, name, state):
    """Until a task is in a state; all that is known of it then."""
    return wait_for(
        f"{name} to be {state}",
        lambda: row(json.loads(host.succeed("blixard task ls --json"))["tasks"], "id", name),
        lambda seen: seen.get("state") == state,
    )


def wait_until_all_applied(hosts):
    """Until these hosts' states are made of the same entries."""
    wait_for(
        "the same entries to be applied everywhere",
        lambda: cluster_of(hosts),
        lambda seen: len({view.get("applied") for view in seen.values()}) == 1,
    )


def wait_until_gone(hosts, instance, left):
    """Until this instance runs on none of these hosts, and the first of them lists only those that are left."""
    wait_for(
        f"{instance} to be gone",
        lambda: [vm["instance"] for vm in status(hosts[0])["vms"]] + [host.name for host in hosts if is_active(host, instance)],
        lambda seen: seen == left,
    )


def migrate(host, instance, target, options=""):
    """Migrates an instance live, and returns the pause in milliseconds that the cluster has measured."""
    said = host.succeed(f"blixard vm move {instance} --to {target.name} --live --yes {options}", timeout=MAX_WAIT)
    shown = row(status(host)["vms"], "instance", instance)
    assert shown["node"] == target.name and f"{instance} has migrated to {target.name}" in said, (said, shown)
    return shown["lastMigration"]["pauseMs"]


def wait_for_no_migration(hosts, instance):
    """Waits until nothing is left of an instance's migrations. Returns its host."""
    wait_for(f"the migration of {instance} to end", lambda: row(status(hosts[0])["vms"], "instance", instance),
             lambda vm: vm.get("state") in ("running", "paused") and not vm.get("migration"))
    listing = f"find /run/blixard/vms -name {instance}.hold -printf 'hold '; pgrep -f '[-]name {instance} ' | sed s/.*/qemu/"
    found = wait_for("one hypervisor and no hold", lambda: [host.execute(listing)[1].split() for host in hosts],
                     lambda seen: [it for it in seen if it] == [["qemu"]])
    return hosts[found.index(["qemu"])]


def is_suspended(host, instance):
    """Returns whether the kernel has confirmed that the fence has frozen an instance."""
    group = f"blixard.slice/blixard-fenced.slice/blixard-auto@{instance}.service/suspendable"
    return "frozen 1" in host.execute(f"cat /sys/fs/cgroup/{{,unified/}}{group}/cgroup.events 2>/dev/null", timeout=20)[1]
