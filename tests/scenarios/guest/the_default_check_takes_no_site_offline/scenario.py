"""The default check takes no working site offline: neither when it is new to a guest, nor when a side unit fails."""

import manifests
import tunnels

hosts = [alpha, beta, gamma]
# A closed port is refused at once, so a slow answer from an emulated guest need not count as one.
FETCH = "curl --silent --show-error --fail --max-time 20 http://192.168.1.1/"
FAILED = "echo exporter.service failed >&2; exit 78"


def release(runner, **options):
    """Declares one replica with this runner, and waits for the end of its update."""
    vm = base | {"runners": [runner], "minHealthySeconds": 0, "probationSeconds": 0} | options
    apply(alpha, declared | {"vms": {"web": vm}})
    expected = [("running", runner)]
    wait_for("the update", lambda: status(alpha),
             lambda seen: not seen["updates"] and [(one["state"], one["runner"]) for one in seen["vms"]] == expected)
    beta.wait_until_succeeds(FETCH, timeout=MAX_WAIT)


def changed_runner(change):
    return [add_changed_runner(host, base["runners"][0], change) for host in hosts][0]


def set_check(script):
    """Stands in for the guest module's blixard-ready."""
    command = f"printf '%s\\n' '#!/bin/sh' {shlex.quote(script)} > /bin/blixard-ready; chmod +x /bin/blixard-ready"
    alpha.wait_until_succeeds(f"blixard ssh web-0 {shlex.quote(command)}", timeout=MAX_WAIT)


def problems():
    return {problem["code"]: problem["message"] for problem in status(alpha)["problemDetails"]}


# On a busy machine, the restart of an agent can outlast the fast lease that these hosts declare.
manifests.set_lease(hosts, "relaxed")
tunnels.prepare(machines)
tunnels.attach_declared(machines, "web")
start_all()
wait_for_cluster(hosts)
wait_for_leases(alpha)
declared = manifest(alpha)
base = declared["vms"]["web"]
release(base["runners"][0], ready=None)
assert "no readiness check" in alpha.succeed("blixard explain web")

with subtest("a guest that its host cannot log in to is updated, and serves"):
    release(changed_runner("echo '#: 9' > bin/blixard-login-port"), ready="exec:blixard-ready")
    assert wait_for_problem(alpha, "check-ignored")["severity"] == "notice"
    assert "advisory" in alpha.succeed("blixard explain web")

with subtest("a failed unit is only reported while the guest has never passed"):
    release(changed_runner("echo second > share/microvm/note"), ready="exec:blixard-ready")
    set_check(FAILED)
    wait_for("the unit's name", problems, lambda seen: "exporter.service" in seen.get("check-ignored", ""))
    assert row(status(alpha)["vms"], "instance", "web-0")["state"] == "running"
    beta.succeed(FETCH)

with subtest("after a pass, a failed unit makes the guest unready, and its port stays open"):
    set_check("exit 0")
    wait_for("a pass", problems, lambda seen: "check-ignored" not in seen)
    set_check(FAILED)
    host = named(hosts, wait_for_state(alpha, "web-0", "unready")["node"])
    assert "no ready replica" in wait_for_problem(alpha, "service-degraded")["message"]
    host.succeed("systemctl restart blixard.service")
    beta.succeed(f"for i in $(seq 200); do {FETCH} || exit; done")

with subtest("a booting guest gets no client"):
    set_check("echo the guest is booting >&2; exit 75")
    wait_for_problem(alpha, "service-unavailable")
    beta.wait_until_fails(FETCH, timeout=MAX_WAIT)
