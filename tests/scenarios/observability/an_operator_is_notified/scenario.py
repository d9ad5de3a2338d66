"""Normal operations send no notification. A lost host sends one, which outlasts a failing target and a change of leader."""

from external.notification_receiver import Receiver
from guests.responders import replace_guests

time_limit(500)
hosts = [alpha, beta, gamma]
replace_guests(hosts)


def messages(status=200):
    """Returns the webhook's distinct messages that got this response, apart from tests and those about the targets."""
    bodies = [json.loads(request.body) for request in receiver.to("/hook") if request.status == status]
    return list({body["id"]: body for body in bodies if body["code"] not in ["test", "notification-failed"]}.values())


def titles():
    return [message["title"].removeprefix("[Blixard] ") for message in messages()]


def target_problems(host):
    return [problem["message"] for problem in status(host)["problemDetails"] if problem["code"] == "notification-failed"]


with subtest("a missing token appears in the status, and each target can be tested"):
    start_all()
    network.attach_rig()
    receiver = Receiver()
    lead_from(alpha, hosts)
    wait_for("the missing file", lambda: target_problems(beta), lambda seen: len(seen) == 3 and "hook-token" in seen[0])
    assert "/var/lib/hook-token" in alpha.fail("blixard notify test 2>&1")
    for host in hosts:
        host.succeed("echo s3cret > /var/lib/hook-token; sync")
    beta.succeed("blixard notify test")
    assert receiver.to("/hook")[-1].headers["Authorization"] == "Bearer s3cret"
    assert "[Blixard] test" in [request.headers["Title"] for request in receiver.to("/topic")]
    assert alpha.succeed("cat /var/spool/mail-test-message").startswith("Subject: [Blixard] test\n")
    [chat, *_] = [request for request in receiver.to("/chat") if "[Blixard] test" in request.body]
    expected = {"content": "[Blixard] test https://blixard.example.org/#/", "mentions": {}, "thread": None}
    assert json.loads(chat.body) == expected, chat
    assert chat.headers["X-Room"] == "operations"
    wait_for("working targets", lambda: target_problems(beta), lambda seen: not seen)

with subtest("a start, an update, a move and a reboot send nothing"):
    declare_anew(hosts)
    wait_for_health(alpha)
    changed = manifest(alpha)
    runners = changed["vms"]["web"]["runners"]
    [runners[0], *_] = [add_changed_runner(host, runners[0]) for host in hosts]
    for wanted in [changed, manifest(alpha)]:
        apply(alpha, wanted)
        runner = wanted["vms"]["web"]["runners"][0]
        wait_for("the update", lambda: row(status(alpha)["vms"], "instance", "web-0"),
                 lambda seen, runner=runner: (seen["runner"], seen["state"]) == (runner, "running"))
        wait_for_health(alpha)
    if "gamma" not in [vm["node"] for vm in status(alpha)["vms"]]:
        alpha.succeed("blixard vm move web-0 --to gamma --yes", timeout=MAX_WAIT)
    alpha.succeed("blixard node drain gamma --yes", timeout=MAX_WAIT)
    gamma.shutdown()
    pings = len(receiver.to("/ping"))
    # Fifteen heartbeats outlast the lease and the delay.
    wait_for("heartbeats", lambda: len(receiver.to("/ping")), lambda seen: seen >= pings + 15, timeout=2 * MAX_WAIT)
    assert "host-unreachable" in [problem["code"] for problem in status(alpha)["problemDetails"]]
    gamma.start()
    wait_for_cluster(hosts)
    alpha.succeed("blixard node uncordon gamma")
    wait_for_health(alpha)
    assert titles() == []

with subtest("a lost host is one message with its failovers, which the next leader delivers under the same id"):
    lead_from(alpha, hosts)
    on_beta = [vm["instance"] for vm in status(alpha)["vms"] if vm["node"] == "beta"]
    assert on_beta
    receiver.failing.add("/hook")
    beta.crash()
    [refused] = wait_for("an attempt", lambda: messages(503), bool, timeout=2 * MAX_WAIT)
    wait_for("the failing target", lambda: target_problems(gamma),
             lambda seen: any("HTTP status 503" in one for one in seen))
    alpha.succeed("blixard cluster transfer-leader gamma", timeout=MAX_WAIT)
    wait_for("the next leader's attempt", lambda: target_problems(gamma),
             lambda seen: len(seen) == 1 and seen[0].startswith("gamma cannot notify hook"))
    receiver.failing.clear()
    assert wait_for("the delivery", messages, bool) == [refused]
    assert (refused["code"], refused["subject"]["name"], refused["host"]) == ("host-unreachable", "beta", "alpha"), refused
    assert "blixard node remove beta" in refused["hint"], refused
    assert [failover["instance"] for failover in refused["failovers"]] == on_beta, refused
    assert refused["text"] in [request.body for request in receiver.to("/topic")]

with subtest("its return resolves the problem"):
    receiver.refused["/chat"] = "resolved: host-unreachable"
    beta.start()
    wait_for("the resolution", titles, lambda seen: len(seen) > 1, timeout=2 * MAX_WAIT)
    assert titles() == ["host-unreachable beta", "resolved: host-unreachable beta"]
    assert messages()[1]["incident"] == refused["id"]

with subtest("a message links to its subject, and one that a target refuses becomes an event"):
    assert refused["url"] == "https://blixard.example.org/#/hosts/beta"
    wait_for("the event", lambda: alpha.succeed("blixard events"),
             lambda seen: "which hook-chat refused: HTTP status 400" in seen)

with subtest("a hypervisor that is killed and restarts at once is reported with the cause"):
    # A crash of `web` would roll back its recent update.
    [runner] = {add_stand_in_runner(host, "idle", "qemu", "exec sleep infinity") for host in hosts}
    alpha.succeed(f"blixard vm create idle --runner {runner} --vcpus 1 --memory 32M --memory-overhead 32M --no-kvm")
    owner = named(hosts, wait_for_state(alpha, "idle-0", "running")["node"])
    owner.succeed(f"systemctl kill --signal=KILL --kill-whom=main {unit(owner, 'idle-0')}")
    [crash] = wait_for("the message", lambda: [it for it in messages() if it["code"] == "instance-crashed"], bool)
    assert crash["message"] == f"idle-0 has crashed on {owner.name}, and was restarted: killed by signal 9", crash

with subtest("without a quorum each host says so itself, and the heartbeat stops"):
    network.partition(["alpha"], ["beta"], ["gamma"])
    wait_for("three messages", titles, lambda seen: {f"no-leader {host.name}" for host in hosts} <= set(seen))
    assert receiver.to("/hook")[-1].at - receiver.to("/ping")[-1].at > 4, "two heartbeats were due during the delay"
