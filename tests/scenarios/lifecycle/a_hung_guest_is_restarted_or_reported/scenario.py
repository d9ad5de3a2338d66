"""Liveness checks follow their options, survive restarts of the agent, and report a suppressed restart."""

# A guest that accepts connections until the process in its file `server` is killed.
GUEST = "/usr/bin/socat TCP-LISTEN:{port},bind=127.0.0.1,fork,reuseaddr /dev/null & echo $! > server; exec sleep infinity"
PORTS = {"web": 7431, "db": 7432}
# A guest whose qemu-guest-agent cannot thaw its file systems during its first boot.
FROZEN_GUEST = r"""mkdir booted && state=frozen || state=thawed
cat > responses.sed <<END
s/.*"id":\([0-9]*\).*/{"return":\1}/p
s/.*fsfreeze-status.*/{"return":"$state"}/p
s/.*"execute".*/{"error":{"desc":"refused"}}/p
END
LC_ALL=C exec /usr/bin/socat UNIX-LISTEN:blixard-guest-agent.sock,fork,unlink-early 'EXEC:/usr/bin/sed -unf responses.sed'"""


def shown(vm):
    return row(status(alpha)["vms"], "instance", f"{vm}-0")


def pid(vm):
    return alpha.get_unit_property(unit(alpha, f"{vm}-0"), "MainPID")


def problems(code):
    return [problem["message"] for problem in status(alpha)["problemDetails"] if problem["code"] == code]


def hang(vm):
    alpha.wait_until_succeeds(f"test -e /run/blixard/vms/{vm}-0.alive", timeout=MAX_WAIT)
    alpha.succeed(f"kill $(cat /var/lib/blixard/vms/{vm}-0/server)")


with subtest("changing the options restarts no VM"):
    start_all()
    wait_for_cluster([alpha])
    small = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False}
    wanted = {"version": 1, "vms": {}}
    for name, port in PORTS.items():
        runner = add_stand_in_runner(alpha, name, "qemu", GUEST.format(port=port), "kill $MAINPID")
        wanted["vms"][name] = small | {"runners": [runner], "live": f"tcp://127.0.0.1:{port}"}
    wanted["vms"]["db"]["ready"] = wanted["vms"]["db"]["live"]
    apply(alpha, wanted)
    for name in PORTS:
        wait_for_state(alpha, f"{name}-0", "running")
    before = {name: pid(name) for name in PORTS}
    for vm in wanted["vms"].values():
        vm["checks"] = {"live": {"intervalSeconds": 1, "failureThreshold": 4}}
        # A guest that hangs on probation would roll these options back.
        vm |= {"minHealthySeconds": 0, "probationSeconds": 0}
    wanted["vms"]["mail"] = small | {"runners": [add_stand_in_runner(alpha, "mail", "qemu", FROZEN_GUEST, "kill $MAINPID")]}
    apply(alpha, wanted)
    for name in PORTS:
        alpha.wait_until_succeeds(f"grep '\"failureThreshold\":4' /run/blixard/vms/{name}-0.json", timeout=MAX_WAIT)
        wait_for_state(alpha, f"{name}-0", "running")
    wait_for("the end of the updates", lambda: status(alpha)["updates"], lambda seen: not seen)
    assert {name: pid(name) for name in PORTS} == before

with subtest("a hung guest is restarted although the agent restarts, and a ready one stays ready"):
    # After a change of its options, the age of a guest comes from its host, and would hide a short lapse.
    alpha.succeed("blixard vm restart db-0", timeout=MAX_WAIT)
    before["db"] = pid("db")
    ready = shown("db")
    hang("web")
    alpha.wait_until_succeeds("test -e /run/blixard/vms/web-0.failing", timeout=MAX_WAIT)
    alpha.succeed("systemctl restart blixard.service")
    wait_for_cluster([alpha])
    restarted = wait_for("a restart", lambda: shown("web"), lambda vm: vm.get("restarts") == 1)
    assert restarted["lastExit"] == "liveness-check", restarted
    assert (shown("db"), pid("db")) == (ready, before["db"])

with subtest("the restart count outlives the placement"):
    alpha.succeed("blixard vm restart web-0")
    assert shown("web")["restarts"] == 1

with subtest("status reports that no guest is restarted while all fail"):
    alpha.wait_until_succeeds("test -e /run/blixard/vms/web-0.alive", timeout=MAX_WAIT)
    before = {name: pid(name) for name in PORTS}
    for name in PORTS:
        hang(name)
    seen = wait_for("two suppressed restarts", lambda: problems("liveness-suppressed"), lambda seen: len(seen) == 2)
    assert all("network fault" in message for message in seen), seen
    assert {name: pid(name) for name in PORTS} == before

with subtest("the hinted restart helps a guest that hangs, and one that stays frozen"):
    for code in ["liveness-suppressed", "thaw-failed"]:
        follow_hint(alpha, wait_for_problem(alpha, code), "vm restart")
    wait_for("the other guest's restart", lambda: problems("liveness-suppressed"), lambda seen: not seen)
