"""An operator stops, starts and restarts a declared VM. A switch does not start a stopped VM."""

from guests.responders import replace_guests

hosts = [alpha]
replace_guests(hosts)

with subtest("two VMs run"):
    start_all()
    wait_for_cluster(hosts)
    for instance in ["web-0", "db-0"]:
        wait_for_vm(hosts, instance)

with subtest("a restarted VM is a new process on the same host, and the other VM is untouched"):
    before, untouched = process(alpha, "web-0"), process(alpha, "db-0")
    said = alpha.succeed("blixard vm restart web", timeout=MAX_WAIT)
    assert "web-0 was restarted" in said, said
    wait_for_vm(hosts, "web-0")
    assert (process(alpha, "web-0") != before, process(alpha, "db-0")) == (True, untouched)
    assert "there is no VM web-7" in alpha.fail("blixard vm restart web-7 2>&1")

with subtest("a stopped VM stays stopped across an agent restart and a new manifest"):
    alpha.succeed("blixard vm stop web")
    wait_for_state(alpha, "web-0", "stopped")
    alpha.succeed("systemctl restart blixard.service")
    wait_for_cluster(hosts)
    wanted = manifest(alpha)
    wanted["vms"]["web"]["priority"] = 501
    apply(alpha, wanted)
    seen = wait_for_health(alpha)
    stopped = row(seen["vms"], "instance", "web-0")
    assert stopped["state"] == "stopped" and "blixard vm start web" in stopped["reason"], stopped
    assert not is_active(alpha, "web-0")

with subtest("the VM starts when an operator starts it"):
    alpha.succeed("blixard vm start web")
    wait_for_vm(hosts, "web-0")

with subtest("a forced stop leaves no tap behind, spares the other VM, and the VM starts again"):
    runner, untouched = manifest(alpha)["vms"]["web"]["runners"][0], process(alpha, "db-0")
    tap = alpha.succeed(f"cat {runner}/share/microvm/tap-interfaces").split()[0]
    alpha.succeed(f"ip link show {tap}")
    assert "web is stopped" in alpha.succeed("blixard vm stop web --force", timeout=MAX_WAIT)
    assert not is_active(alpha, "web-0") and process(alpha, "db-0") == untouched
    alpha.fail(f"ip link show {tap}")
    assert "web is running" in alpha.succeed("blixard vm start web --wait", timeout=MAX_WAIT)
    assert is_active(alpha, "web-0")
