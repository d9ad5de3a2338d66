"""The plan and a switch name what a root volume costs a VM, and an update that drops the volume waits for a user."""

hosts = [alpha, beta, gamma]
NEXT = "/root/next.json"
GUEST = "case $0 in *-stateful/*) truncate --size 1M root.img ;; esac; exec tail -f /dev/null"


def vm(*releases, **options):
    runners = [[add_stand_in_runner(host, name, "qemu", GUEST) for host in hosts][0] for name in releases]
    return {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False,
            "minHealthySeconds": 0, "runners": runners} | options


def warnings(web):
    """Returns the warnings of the plan for this declaration, after checking that a switch prints the same."""
    alpha.succeed(f"printf %s {shlex.quote(json.dumps({'version': 1, 'vms': {'web': web}}))} > {NEXT}",
                  f"sed 's,/etc/blixard/manifest.json,{NEXT},' /etc/blixard/config.toml > /root/next.toml")
    planned = json.loads(alpha.succeed(f"blixard plan --json {NEXT}"))["warnings"]
    printed = alpha.succeed("blixard switching --config /root/next.toml 2>&1")
    assert printed.splitlines() == [f"blixard: {warning}" for warning in planned], printed
    return planned


def declare(web):
    apply(alpha, {"version": 1, "vms": {"web": web}})


def wait_for_release(web):
    expected = [("running", runner) for runner in web["runners"]]
    wait_for("the release", lambda: status(alpha),
             lambda seen: not seen["updates"] and [(one["state"], one["runner"]) for one in seen["vms"]] == expected)


start_all()
wait_for_cluster(hosts)
wait_for_leases(alpha)
stateless = vm("stateless")
stateful = vm("stateful", rootVolume=True, diskMiB=10)
scaled = vm("first", "second")
declare(stateless)
wait_for_release(stateless)
home = row(status(alpha)["vms"], "instance", "web-0")["node"]

with subtest("the plan names a VM that loses its rollback or its failover, or finds no standby"):
    assert warnings(vm("other")) == []
    [lost] = warnings(stateful)
    assert "loses its automatic rollback" in lost and "no longer fails over" in lost, lost

    replicated = stateful | {"volumes": {"replicas": 2}}
    [lost] = warnings(replicated)
    assert "no longer fails over" not in lost, lost
    others = [host.name for host in hosts if host.name != home]
    alpha.succeed(*[f"blixard node cordon {name}" for name in others])
    assert "web-0 finds no standby" in warnings(replicated)[1]
    alpha.succeed(*[f"blixard node uncordon {name}" for name in others])

with subtest("a second replica waits for blixard vm update, even across a restart"):
    declare(stateful)
    wait_for_release(stateful)
    placed = row(status(alpha)["vms"], "instance", "web-0")
    assert placed["failover"] == "manual", placed
    home = placed["node"]
    alpha.wait_until_succeeds("blixard volume ls | grep -q web-0", timeout=MAX_WAIT)
    [waits] = warnings(scaled)
    assert "blixard vm update web" in waits, waits
    declare(scaled)
    problem = wait_for_problem(alpha, "update-waiting")
    assert warnings(stateful | {"vcpus": 2}) == [], "returning to one replica costs nothing"
    alpha.succeed("blixard vm restart web-0", timeout=MAX_WAIT)
    first, second = status(alpha)["vms"]
    assert (first["runner"], first["node"], second["state"]) == (stateful["runners"][0], home, "pending"), (first, second)
    follow_hint(alpha, problem, "vm update")
    wait_for_release(scaled)

with subtest("with one replica again, the VM returns to its root volume"):
    away = next(host.name for host in hosts if host.name != home)
    alpha.succeed(f"blixard vm move web-0 --to {away}", timeout=MAX_WAIT)
    declare(stateful)
    wait_for_release(stateful)
    assert row(status(alpha)["vms"], "instance", "web-0")["node"] == home

with subtest("a rollback says that it leaves the root volume unused"):
    said = alpha.succeed("blixard vm rollback web 2>&1")
    assert "without a root volume" in said and "blixard vm update web" in said, said
