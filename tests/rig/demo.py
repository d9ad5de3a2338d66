"""Demo: three hosts, a VM with two replicas, a database on a replicated volume, a live migration, a power failure, an
update that fails its rehearsal, an update under load, and a return to the time before a harmful update.

    demo.py [--keep]                  run the demo; --keep leaves the hosts running in the background
    demo.py --shell HOST [COMMAND…]   open a root shell on a running host
    demo.py --web HOST                print a link to the host's web UI
    demo.py --stop                    stop the demo
"""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import services
from cache import CACHE, tell
from driver import Rig, prepare, show_hosts
from host import shell_in
from install import agent_binary
from isolation import find_host, is_isolated, isolate
from machine import Failure, Machine

import prelude  # noqa: E402 (found through store's path)

CLAIM = "a_declared_vm_answers_http"
REPLICAS = ["web-0", "web-1"]
DATABASE = "shop-0"
MIGRANT = "cache-0"
ORDERS = ["apples", "pears", "apples"]
OWN = "web-2"  # a guest whose runner is on the hosts, and that the manifest doesn't declare
KEPT = "all hosts keep running"  # in the first line of LOOK_AROUND
LOOK_AROUND = f"""done; {KEPT} except {{lost}}, which is powered off. To explore:
    tests/demo --shell {{up}}                        open a root shell, to run commands such as `blixard status`
    tests/demo --web {{up}}                          print a link to the web UI
    tests/demo --shell {{up}} curl -s {{web}}   send a request to the VM
    tests/demo --shell {{up}} blixard console web-1  open the VM's console; press Ctrl-] to exit
    tests/demo --shell {{up}} blixard node remove {{lost}} --dead   remove a host that is permanently lost
    tests/demo --stop                               stop the demo
To create your own VM from a guest image that is already on the hosts (its hostname is {OWN}):
    tests/demo --shell {{up}} blixard vm create mine --runner {{runner}} --vcpus 1 --memory 96M --no-kvm
    tests/demo --shell {{up}} curl -s {{own}}   send it a request after a few seconds
    tests/demo --shell {{up}} blixard logs mine      show its logs; remove it with `blixard vm rm mine`"""
SUPERVISOR = Path("/run/blixard-demo.pid")
_begun = time.monotonic()


def say(text: str) -> None:
    print(f"[{time.monotonic() - _begun:5.1f} s] {text}", flush=True)


def show_status(host: Machine) -> None:
    print(f"\n{host.name}# blixard status\n{host.execute('blixard status 2>&1')[1].rstrip()}\n", flush=True)


def show(rig: Rig) -> None:
    say("starting alpha, beta and gamma: each runs its own systemd, on a private network")
    services.prepare(rig.machines)
    rig.start_all()
    cluster = prelude.wait_for_cluster(rig.machines)
    say(f"the cluster has formed: {cluster['leader']} is the leader in term {cluster['term']}")
    web = prelude.manifest(rig.machines[0])["vms"]["web"]
    say(f"the manifest declares VM web: {len(web['runners'])} replicas, each with {web['vcpus']} vCPU, {web['memoryMiB']} MiB memory, "
        f"and {web['memoryOverheadMiB']} MiB for its hypervisor")
    for instance in REPLICAS:
        host = prelude.wait_for_vm(rig.machines, instance)
        text = prelude.wait_for_answer(host, instance).strip()
        say(f"{instance} is running on {host.name}; http://{prelude.address(instance)} responds: {text}")
    prelude.wait_for_health(rig.machines[0])
    wanted = prelude.manifest(rig.machines[0])
    # A replica would otherwise have to run for 30 s before the other one may be moved or updated.
    wanted["vms"]["web"]["minHealthySeconds"] = 0
    migrate(rig, wanted)
    add_database(rig, wanted)
    publish(rig, wanted)
    lost, kept = prelude.wait_until_in_sync(rig.machines, DATABASE)
    say(f"{DATABASE} is running on {lost.name}, and the copy of its volume on {kept.name} is in sync")
    # The power failure should affect the database and one replica.
    failing, surviving = REPLICAS[::-1] if prelude.wait_for_vm(rig.machines, "web-1") is lost else REPLICAS
    if prelude.wait_for_vm(rig.machines, failing) is not lost:
        say(f"moving {failing} to {lost.name}")
        kept.succeed(f"blixard vm move {failing} --to {lost.name}", timeout=prelude.MAX_WAIT)
        prelude.wait_for_vm([lost], failing)
    show_status(kept)
    values = ", ".join(f"('{order}')" for order in ORDERS)
    prelude.sql(kept, DATABASE, f"CREATE TABLE orders (item); INSERT INTO orders VALUES {values}")
    lost.crash()
    say(f"the database committed {len(ORDERS)} rows, and the power to {lost.name} was cut immediately afterwards")
    prelude.wait_for(
        f"{lost.name} to be reported unreachable",
        lambda: prelude.status(kept),
        lambda seen: prelude.row(seen["nodes"], "name", lost.name).get("alive") is False and seen["cluster"].get("quorum"),
    )
    text = prelude.wait_for_answer(kept, surviving).strip()
    say(f"{lost.name} is unreachable; {surviving} still responds: {text}")
    show_status(kept)
    say(f"waiting for the lease of {lost.name} to expire, so that its VMs can fail over safely")
    there = prelude.wait_for_vm([machine for machine in rig.machines if machine is not lost], failing)
    text = prelude.wait_for_answer(there, failing).strip()
    say(f"{failing} runs on {there.name}; http://{prelude.address(failing)} responds: {text}")
    prelude.wait_for_vm([kept], DATABASE)
    rows = prelude.sql(kept, DATABASE, "SELECT item FROM orders").split()
    say(f"{DATABASE} runs on {kept.name}; SELECT item FROM orders: {', '.join(rows)}")
    assert rows == ORDERS, "a failover must not lose committed rows"
    rehearse(kept, wanted)
    update(rig, [machine for machine in rig.machines if machine is not lost], wanted)
    return_to_before(kept, wanted)


def migrate(rig: Rig, wanted: dict[str, Any]) -> None:
    """Migrates a VM of its own, because the guests of web have a 9p share."""
    say("adding VM cache, to migrate it live")
    alpha = rig.machines[0]
    cache = wanted["vms"]["web"] | {"runners": [rig.runners[MIGRANT]], "memoryMiB": 128}
    prelude.apply(alpha, wanted | {"vms": wanted["vms"] | {"cache": cache}})
    source = prelude.wait_for_vm(rig.machines, MIGRANT)
    target = next(machine for machine in rig.machines if machine is not source)
    before = prelude.wait_for_answer(source, MIGRANT).strip()
    say(f"{MIGRANT} is running on {source.name} and responds: {before}")
    pause_ms = prelude.migrate(alpha, MIGRANT, target)
    after = prelude.wait_for_answer(source, MIGRANT).strip()
    say(f"{MIGRANT} has migrated to {target.name} with a pause of {pause_ms} ms, and responds: {after}")
    assert after == before, "a migration must not restart the guest"
    prelude.apply(alpha, wanted)
    prelude.wait_for("its removal", lambda: prelude.row(prelude.status(alpha)["vms"], "instance", MIGRANT), lambda vm: not vm)


def add_database(rig: Rig, wanted: dict[str, Any]) -> None:
    """Adds the VM of DATABASE to the manifest, and applies that."""
    say("adding VM shop: SQLite on an ext4 volume, with volumes.replicas = 2")
    # The lost host stays the standby, which leaves capacity for the user's own VM.
    volumes = {"replicas": 2, "standbyTimeoutSeconds": 65535}
    own = {"runners": [rig.runners[DATABASE]], "memoryMiB": 128, "diskMiB": 32, "volumes": volumes,
           "ready": f"http://{prelude.address(DATABASE)}/cgi-bin/sql", "probationSeconds": 0}
    wanted["vms"]["shop"] = wanted["vms"]["web"] | own
    prelude.apply(rig.machines[0], wanted)


def publish(rig: Rig, wanted: dict[str, Any]) -> None:
    say(f"publishing web on the floating address {services.FLOATING}, which restarts no VM")
    wanted["vms"]["web"]["ready"] = f"http://{prelude.address('web-0')}/"
    wanted["services"] = {"web": {"publish": [{"address": services.FLOATING, "port": 80, "guestPort": 80}]}}
    prelude.apply(rig.machines[0], wanted)
    prelude.wait_for("the service", lambda: prelude.status(rig.machines[0]),
                     lambda seen: seen["healthy"] and not seen["updates"] and seen["services"][0]["ready"] == REPLICAS)


def rehearse(host: Machine, wanted: dict[str, Any]) -> None:
    """Rehearses two releases of the database, of which one fails on the rows that it has."""
    shop = wanted["vms"]["shop"]
    for index, expected_status in [("UNIQUE INDEX", 4), ("INDEX", 0)]:
        migration = f"CREATE {index} by_item ON orders (item)"
        say(f"rehearsing a release of shop that runs `{migration}`, on an isolated copy of its data")
        release = shop | {"runners": [prelude.add_migrating_runner(host, shop["runners"][0], migration)]}
        manifest = json.dumps(wanted | {"vms": wanted["vms"] | {"shop": release}})
        host.succeed(f"cat > /run/next.json <<'END'\n{manifest}\nEND")
        status, output = host.execute("blixard plan --rehearse /run/next.json 2>&1", timeout=prelude.MAX_WAIT)
        print(f"\n{host.name}# blixard plan --rehearse next.json\n{output.rstrip()}\n", flush=True)
        assert status == expected_status, "only the release that fails on the data must fail its rehearsal"
    assert prelude.sql(host, DATABASE, "SELECT name FROM sqlite_master") == "orders", "a rehearsal must change nothing"


def return_to_before(host: Machine, wanted: dict[str, Any]) -> None:
    """Loses the database's rows in an update that another does not repair, and gets them back with their system."""
    good = wanted["vms"]["shop"]["runners"][0]
    for revision, migration in [("bad0001", "DELETE FROM orders"), ("f1c0002", "VACUUM")]:
        say(f"deploying revision {revision} of shop, which runs `{migration}`, without a rehearsal")
        runner = prelude.add_migrating_runner(host, good, migration)
        wanted["vms"]["shop"]["runners"] = [runner]
        prelude.apply(host, wanted, revision)
        prelude.wait_for_runner(host, DATABASE, runner)
    assert prelude.sql(host, DATABASE, "SELECT count(*) FROM orders") == "0", "the update must destroy the rows"

    print(f"\n{host.name}# blixard vm history shop\n{host.succeed('blixard vm history shop').rstrip()}\n", flush=True)
    point = json.loads(host.succeed("blixard volume snapshots shop --json"))["snapshots"][0]["name"]
    command = f"blixard vm rollback shop --to {point} --volumes --yes"
    print(f"{host.name}# {command}\n{host.succeed(f'{command} 2>&1', timeout=prelude.MAX_WAIT).rstrip()}\n", flush=True)
    prelude.wait_for_runner(host, DATABASE, good)
    rows = prelude.sql(host, DATABASE, "SELECT item FROM orders").split()
    say(f"{DATABASE} runs its earlier system again; SELECT item FROM orders: {', '.join(rows)}")
    assert rows == ORDERS, "the rollback must bring the rows back"


def update(rig: Rig, hosts: list[Machine], wanted: dict[str, Any]) -> None:
    """Have the VM take a changed declaration while a client asks it all the time."""
    rig.network.attach_rig()
    hosts[0].wait_until_succeeds(f"curl --silent --fail --max-time 5 {services.FLOATING}")
    client = services.Client(services.FLOATING, 80)
    client.start()
    say(f"updating web with a new runner, while a client sends requests to {services.FLOATING} and never retries")
    web = wanted["vms"]["web"]
    web["runners"] = [[prelude.add_changed_runner(host, runner) for host in hosts][0] for runner in web["runners"]]
    prelude.apply(hosts[0], wanted)
    show_status(hosts[0])
    prelude.wait_for(
        "all replicas to be updated",
        lambda: prelude.status(hosts[0]),
        lambda seen: not seen["updates"] and {vm["runner"] for vm in seen["vms"]} >= set(web["runners"]),
    )
    client.end()
    show_status(hosts[0])
    say(f"both replicas were updated, one at a time: {client.succeeded} requests succeeded, {len(client.lost)} were lost")
    assert client.succeeded and not client.lost, "an update must not lose requests"


def run(keep: bool) -> int:
    """The inner part: a rig, the show, and then nothing until it is stopped if it is to be kept."""
    rig = Rig.of(CLAIM, agent_binary(os.environ.get("BLIXARD_BIN")))
    try:
        show(rig)
        rig.observer.check()
        rig.pulses.check()
    except (Failure, AssertionError) as error:
        tell(f"the demo failed: {error}")
        show_hosts(rig.machines, CACHE / "logs/demo")
        return 1
    up = next(machine.name for machine in rig.machines if machine.is_running())
    lost = next(machine.name for machine in rig.machines if not machine.is_running())
    if not keep:
        say(f"done. To explore, run tests/demo --keep, then tests/demo --shell {up}")
        return 0
    say(LOOK_AROUND.format(up=up, lost=lost, web=services.FLOATING, own=prelude.address(OWN), runner=rig.runners[OWN]))
    while True:
        signal.pause()


def in_background() -> int:
    """Run the show in a session of its own, pass on what it prints, and leave it there once it is to be kept."""
    # Both streams, so that nothing that is left up holds on to the caller's terminal or pipe.
    child = subprocess.Popen([sys.executable, sys.argv[0], "--kept"], stdin=subprocess.DEVNULL, text=True,
                             stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True)
    SUPERVISOR.write_text(str(child.pid))
    assert child.stdout
    try:
        for line in child.stdout:
            print(line, end="", flush=True)
            if KEPT in line:
                print("".join(child.stdout.readline() for _ in range(LOOK_AROUND.count("\n"))), end="", flush=True)
                return 0
        return child.wait()
    except KeyboardInterrupt:
        stop()
        return 130


def kept_up() -> int | None:
    """The supervisor of a demo that was left up."""
    try:
        pid = int(SUPERVISOR.read_text())
        return pid if b"--kept" in Path(f"/proc/{pid}/cmdline").read_bytes() else None
    except (OSError, ValueError):
        return None


def stop() -> None:
    pid = kept_up()
    if pid is None:
        sys.exit("demo: not running")
    os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + 20
    while kept_up():
        if time.monotonic() > deadline:
            sys.exit(f"demo: process {pid} did not exit")
        time.sleep(0.1)
    SUPERVISOR.unlink()


def main(arguments: list[str]) -> int:
    match arguments:
        case ["--shell" | "--web" as way, name, *command]:
            supervisor = kept_up()
            if supervisor is None:
                sys.exit("demo: not running; start it with `tests/demo --keep`")
            leader = find_host(name, str(supervisor))
            if leader is None:
                sys.exit(f"demo: {name} is powered off or does not exist; run `blixard status` on another host")
            if way == "--web":
                socket = f"/proc/{leader}/root/run/blixard/api.sock"
                os.execv(agent_binary(os.environ.get("BLIXARD_BIN")), ["blixard", "web", "--socket", socket, *command])
            shell_in(leader, command)
        case ["--stop"]:
            stop()
            print("demo: all hosts are stopped")
            return 0
        case [] | ["--keep"]:
            if kept_up():
                sys.exit("demo: already running; stop it with `tests/demo --stop`")
            if not is_isolated():
                prepare()
            if arguments:
                return in_background()
            isolate()
            return run(keep=False)
        case ["--kept"]:
            isolate()
            return run(keep=True)
    sys.exit(__doc__)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
