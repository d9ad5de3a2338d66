"""A change is taken back by a switch. A host that has missed one, and comes with a manifest from before, changes nothing."""

from guests.responders import replace_guests

hosts = [alpha, beta, gamma]
replace_guests(hosts)


def switch(host, file):
    """What a switch does that brings another manifest and nothing else."""
    host.succeed(f"ln --symbolic --force {file} /etc/blixard/manifest.json", "systemctl reload blixard.service")


def wait_for_held(names):
    return wait_for(
        f"the manifests of {names} to be held",
        lambda: status(alpha),
        lambda seen: sorted(held["node"] for held in seen.get("held", [])) == names,
    )


with subtest("two VMs run, as all hosts' manifest says"):
    start_all()
    wait_for_cluster(hosts)
    for host in hosts:
        # Else one that offers it late comes with an old one.
        host.wait_for_file("/run/blixard/offered", timeout=MAX_WAIT)
    web = wait_for_vm(hosts, "web-0")
    wait_for_vm(hosts, "db-0")
    untouched = process(web, "web-0")
    booted = next(host for host in [beta, gamma] if host != web)
    late = beta if booted is gamma else gamma
    later = manifest(alpha)
    del later["vms"]["db"]
    alpha.succeed(
        "cp --dereference /etc/blixard/manifest.json /run/earlier.json",
        f"cat > /run/later.json <<'END'\n{json.dumps(later)}\nEND",
    )

with subtest("a manifest that the cluster has never seen is applied at a reload"):
    switch(alpha, "/run/later.json")
    wait_until_gone(hosts, "db-0", ["web-0"])
    wait_for_health(alpha)

with subtest("the host that has brought it takes it back, and brings it once more"):
    switch(alpha, "/run/earlier.json")
    wait_for_vm(hosts, "db-0")
    wait_for_health(alpha)
    switch(alpha, "/run/later.json")
    wait_until_gone(hosts, "db-0", ["web-0"])
    wait_for_health(alpha)

with subtest("a host that carried the earlier one all the time is held at a reload"):
    late.succeed("systemctl reload blixard.service")
    seen = wait_for_held([late.name])
    assert not seen["healthy"]
    assert any(late.name in problem for problem in seen["problems"]), seen["problems"]
    code, text = alpha.execute("blixard status -o wide")
    assert code == 1 and f"{late.name} declares an earlier manifest" in text, (code, text)

with subtest("its diff is shown"):
    text = alpha.succeed("blixard manifest ls")
    assert "start db-0" in text and "web-0" not in text, text

with subtest("a host that boots with the earlier one changes nothing either"):
    booted.shutdown()
    booted.start()
    wait_for_cluster(hosts)
    wait_for_held(["beta", "gamma"])
    # A task that is done has been through everything that a start of db-0 would have.
    wait_for_task(alpha, run_task(alpha, "true"), "done")
    wait_until_gone(hosts, "db-0", ["web-0"])
    assert process(web, "web-0") == untouched

with subtest("a person has to say which of two"):
    assert "beta, gamma" in alpha.fail("blixard manifest accept 2>&1")

with subtest("the one that is accepted is head, for all who carry it"):
    follow_hint(alpha, wait_for_problem(alpha, "manifest-outdated"), "manifest accept")
    wait_for_held([])
    wait_for_vm(hosts, "db-0")
    wait_for_health(alpha)

with subtest("the other VM never noticed"):
    assert process(web, "web-0") == untouched
    wait_for_answer(alpha, "web-0")
