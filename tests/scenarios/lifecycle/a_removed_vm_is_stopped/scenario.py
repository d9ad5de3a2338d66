"""A VM that leaves the manifest is stopped, also by a later agent, and leaves nothing behind. Another one isn't touched."""

from guests.responders import replace_guests

hosts = [alpha, beta, gamma]
replace_guests(hosts)

with subtest("two VMs run"):
    start_all()
    wait_for_cluster(hosts)
    web = wait_for_vm(hosts, "web-0")
    db = wait_for_vm(hosts, "db-0")
    untouched = process(db, "db-0")
    runner = manifest(web)["vms"]["web"]["runners"][0]
    taps = web.succeed(f"cut -d' ' -f1 {runner}/share/microvm/tap-interfaces").split()
    assert taps, "the runner names no tap"
    for tap in taps:
        web.succeed(f"ip link show {tap}")

with subtest("a VM outlives a restart, a kill and a stop of its agent, and the next agent adopts it"):
    running = process(web, "web-0")

    def agent():
        return web.get_unit_property("blixard.service", "MainPID")

    for how in ["restart", "kill --kill-whom=main --signal=KILL", "stop"]:
        before = agent()
        web.succeed(f"systemctl {how} blixard.service")
        wait_for_answer(web, "web-0")
        if how == "stop":
            web.succeed("systemctl start blixard.service")
        wait_for("a new agent", agent, lambda now, before=before: now not in ("0", before))
        wait_for_cluster(hosts)
        wait_for_task(web, run_task(web, "true"), "done")
        assert (process(web, "web-0"), wait_for_state(web, "web-0", "running")["restarts"]) == (running, 0), how

with subtest("a manifest without the one is applied"):
    wanted = manifest(alpha)
    del wanted["vms"]["web"]
    apply(alpha, wanted)

with subtest("it is stopped"):
    wait_until_gone(hosts, "web-0", ["db-0"])
    assert answer(alpha, "web-0") == ""

with subtest("unit, tap, GC root and data under /run are gone"):
    web.wait_until_fails(f"test -e {gc_root('web-0')}", timeout=MAX_WAIT)
    web.wait_until_fails("test -e /run/blixard/vms/web-0.json", timeout=MAX_WAIT)
    web.wait_until_fails(f"systemctl list-units --all --no-legend | grep -E '{'|'.join(units('web-0'))}'", timeout=MAX_WAIT)
    for tap in taps:
        web.wait_until_fails(f"ip link show {tap}", timeout=MAX_WAIT)

with subtest("the other VM never noticed"):
    assert process(db, "db-0") == untouched
    assert "db-0" in answer(alpha, "db-0")
    wait_for_health(alpha)

with subtest("one runs, and is stopped, even if its host's Nix store hangs"):
    for host in hosts:
        replace_nix_store(host, "exec sleep infinity")
    apply(alpha, manifest(alpha))
    where = wait_for_vm(hosts, "web-0")
    where.wait_until_succeeds(
        "journalctl --boot --unit=blixard.service | grep \"cannot verify runner in the Nix store\"", timeout=MAX_WAIT
    )
    assert is_active(where, "web-0")
    apply(alpha, wanted)
    wait_until_gone(hosts, "web-0", ["db-0"])

with subtest("one is stopped in order while its host still waits for it to say that it has started"):
    for failover in ["automatic", "manual"]:
        silent = manifest(alpha)
        silent["vms"]["web"] |= {"failover": failover, "notifies": True}
        apply(alpha, silent)
        wait_for(
            "web-0 to be starting",
            lambda: [host.get_unit_property(unit, "ActiveState") for host in hosts for unit in units("web-0")],
            lambda states: "activating" in states,
        )
        # Until then, there may be no hypervisor to ask.
        wait_for_answer(alpha, "web-0")
        apply(alpha, wanted)
        wait_until_gone(hosts, "web-0", ["db-0"])
    for host in hosts:
        host.fail("journalctl --boot --unit 'blixard-*@web-0.service' | grep 'start operation timed out'")

with subtest("each time its guest was asked"):
    asked = "journalctl --boot --output=cat --unit=blixard-stop@web-0.service | grep --count '^Finished'"
    assert sum(int(host.execute(asked)[1]) for host in hosts) == 4
