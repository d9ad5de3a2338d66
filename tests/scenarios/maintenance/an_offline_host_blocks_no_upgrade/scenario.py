"""A host that is off keeps the feature level where it is, and nothing else; the level rises once a person says it is dead."""

from guests.responders import replace_guests

# The newest one of the agent; blixard-next has one more.
LEVEL = 12

hosts = [alpha, beta, gamma]
replace_guests(hosts)
instances = ["web-0", "web-1", "web-2"]


def levels():
    return [view.get("featureLevel") for view in cluster_of(rest).values()]


def check_the_rest_goes_on():
    for host in rest:
        name = run_task(host, "true")
        for other in rest:
            wait_for_task(other, name, "done")
    assert {instance: process(where[instance], instance) for instance in before} == before


with subtest("three hosts with a VM each, and one of them goes off"):
    start_all()
    founded = wait_for_cluster(hosts)
    where = {instance: wait_for_vm(hosts, instance) for instance in instances}
    off = named(hosts, next(host.name for host in hosts if host.name != founded["leader"]))
    rest = [host for host in hosts if host is not off]
    [orphan] = [instance for instance, host in where.items() if host is off]
    before = {instance: process(host, instance) for instance, host in where.items() if host is not off}
    off.crash()
    wait_for(
        "its silence",
        lambda: row(status(rest[0])["nodes"], "name", off.name),
        lambda seen: seen.get("alive") is False,
    )

with subtest("the others are upgraded and go on at the level that the absent one understands"):
    for host in rest:
        upgrade(host)
        check_the_rest_goes_on()
        assert levels() == [LEVEL] * 2, levels()

with subtest("a host carries what only the later level has: that waits, and status says for whom"):
    carried = manifest(rest[0])
    carried["vms"]["web"]["motto"] = "onwards"
    rest[0].succeed(
        f"cat > /run/next.json <<'END'\n{json.dumps(carried)}\nEND",
        "ln --symbolic --force /run/next.json /etc/blixard/manifest.json",
        "systemctl reload blixard.service",
    )
    for host in rest:
        wait_for(
            "the reason",
            lambda: status(host)["problems"],
            lambda seen: any(
                f"the manifest of {rest[0].name} requires feature level {LEVEL + 1}; hint: upgrade Blixard on {off.name}" in problem
                for problem in seen
            ),
        )
    check_the_rest_goes_on()

with subtest("it is dead, a person says: the level rises, the manifest is in force, and what the host ran starts elsewhere"):
    rest[0].wait_until_succeeds(f"blixard node remove {off.name} --dead", timeout=MAX_WAIT)
    wait_for("the next level", levels, lambda seen: seen == [LEVEL + 1] * 2)
    wait_for("the second head", lambda: rest[1].succeed("blixard manifest ls"), lambda seen: len(seen.splitlines()) == 3)
    wait_for_vm(rest, orphan)
    check_the_rest_goes_on()
