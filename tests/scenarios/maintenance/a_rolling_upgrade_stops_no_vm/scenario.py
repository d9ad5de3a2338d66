"""Hosts are upgraded one by one, and can all go back, until something needs the later feature level: no VM notices any of it."""

from manifests import amend
from guests.responders import replace_guests

# The newest one of the agent; blixard-next has one more.
LEVEL = 12

hosts = [alpha, beta, gamma]
replace_guests(hosts)
instances = ["web-0", "web-1", "web-2"]


def processes():
    return {instance: process(host, instance) for instance, host in where.items()}


def levels():
    return [view.get("featureLevel") for view in cluster_of(hosts).values()]


def check_all_goes_on(level):
    """Every host is asked for something, and sees it done; the VMs are the same runs as at first."""
    for host in hosts:
        name = run_task(host, "true")
        for other in hosts:
            wait_for_task(other, name, "done")
    assert wait_for_cluster(hosts)["id"] == founded["id"]
    wait_for_health(alpha)
    assert levels() == [level] * 3, levels()
    assert processes() == before


def wait_for_upgrade(host, level, waits_for):
    """Until the host knows how far the later feature level is."""
    return wait_for(
        "the later feature level",
        lambda: status(host)["cluster"].get("upgrade"),
        lambda seen: seen and (seen["level"], seen["waitsFor"]) == (level, waits_for),
    )


def with_motto(host):
    """The manifest that the host carries, with a field that only the later feature level has."""
    wanted = manifest(host)
    wanted["vms"]["web"]["motto"] = "onwards"
    return wanted


with subtest("three hosts with a VM each, at the level of this release"):
    amend(hosts, "web", minHealthySeconds=0)
    start_all()
    founded = wait_for_cluster(hosts)
    where = {instance: wait_for_vm(hosts, instance) for instance in instances}
    before = processes()
    check_all_goes_on(LEVEL)

for host in [alpha, beta]:
    with subtest(f"{host.name} is upgraded, and the level is what all hosts understand"):
        upgrade(host)
        check_all_goes_on(LEVEL)

with subtest("a field that gamma doesn't understand is refused, and gamma is named"):
    alpha.succeed(f"cat > /run/next.json <<'END'\n{json.dumps(with_motto(alpha))}\nEND")
    refused = alpha.fail("blixard apply /run/next.json 2>&1", timeout=MAX_WAIT)
    assert f"requires feature level {LEVEL + 1}" in refused and "upgrade Blixard on gamma" in refused, refused
    check_all_goes_on(LEVEL)

with subtest("beta goes back, and gamma is upgraded instead"):
    downgrade(beta)
    check_all_goes_on(LEVEL)
    upgrade(gamma)
    for host in [alpha, gamma]:
        wait_for_upgrade(host, LEVEL + 1, ["beta"])
    check_all_goes_on(LEVEL)

with subtest("all hosts are upgraded, and all can go back for a day"):
    upgrade(beta)
    for host in hosts:
        left = wait_for_upgrade(host, LEVEL + 1, [])["risesAt"] / 1000 - time.time()
        assert 23 * 3600 < left <= 24 * 3600, left
    for host in hosts:
        downgrade(host)
    check_all_goes_on(LEVEL)
    for host in hosts:
        upgrade(host)
    wait_for_upgrade(alpha, LEVEL + 1, [])
    check_all_goes_on(LEVEL)

with subtest("the level rises when something first needs it; what the running fences are too old for waits"):
    apply(alpha, with_motto(alpha))
    wait_for("the next level", levels, lambda seen: seen == [LEVEL + 1] * 3)
    wait_for(
        "each VM to say why it runs on as before",
        lambda: status(beta)["problems"],
        lambda seen: sum("has a fence that is too old for this VM" in problem for problem in seen) == 3,
    )
    assert processes() == before

with subtest("a host whose fence begins anew runs its VM as declared"):
    [there] = [instance for instance, host in where.items() if host is gamma]
    gamma.succeed("systemctl restart blixard-fence.service")
    wait_for(
        "the others alone to wait",
        lambda: status(beta)["problems"],
        lambda seen: len(seen) == 2 and not any(problem.startswith(there) for problem in seen),
    )
    where[there] = wait_for_vm(hosts, there)
    before[there] = process(where[there], there)

with subtest("there is no way back now: the older agent says so, and its VM runs where the fence is new enough"):
    [lost] = [instance for instance, host in where.items() if host is beta]
    downgrade(beta)
    said = beta.succeed("journalctl --unit blixard.service --output=cat | grep 'the agent is exiting'")
    assert "written by a newer agent; upgrade this agent and keep the data" in said, said
    assert wait_for_vm([alpha, gamma], lost) is gamma
    where[lost], before[lost] = gamma, process(gamma, lost)

with subtest("upgraded again, it is a member as before, and knows what came with the level"):
    upgrade(beta)
    wait_for_cluster(hosts)
    beta.wait_until_succeeds("journalctl --unit blixard.service --output=export | grep --text 'GREETINGS=3'", timeout=MAX_WAIT)
    assert processes() == before
