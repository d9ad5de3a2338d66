"""A guest that shares its host's store switches to a new system live. If more has changed, its VM restarts."""

PROGRAM = "bin/switch-to-configuration"


def change_system(wanted, script, also="true", dns=None):
    """Returns the manifest with a runner whose guest has a new system, which this script activates."""
    [runner] = wanted["vms"]["web"]["runners"]
    system = alpha.succeed(
        "rm -rf /run/system && mkdir -p /run/system/bin",
        f"printf '#!/bin/sh\\n%s\\n' '{script}' > /run/system/{PROGRAM} && chmod +x /run/system/{PROGRAM}",
        f"mkdir -p /run/system/etc/blixard && echo DNS={dns} > /run/system/etc/blixard/network-0" if dns else "true",
        "nix-store --add /run/system",
    ).strip()
    is_there = f"sed -i 's|init=[^ \"]*|init={system}/init|' bin/microvm-run && grep -q {system} bin/microvm-run"
    changed = add_changed_runner(alpha, runner, f"{is_there} && ln -sfn {system} share/microvm/system && {also}")
    return wanted | {"vms": {"web": wanted["vms"]["web"] | {"runners": [changed]}}}


def web():
    return row(status(alpha)["vms"], "instance", "web-0")


def page():
    return alpha.execute(f"curl --fail --silent --max-time 2 http://{address('web-0')}/system", timeout=20)[1].strip()


def update(wanted, action, why):
    """Checks and applies the plan, then waits until the update is complete and the guest responds."""
    alpha.succeed(f"echo '{json.dumps(wanted)}' > /run/planned.json")
    planned = alpha.succeed("blixard plan /run/planned.json").splitlines()[1]
    assert planned.split()[0] == action and why in planned, planned
    apply(alpha, wanted)
    runner = wanted["vms"]["web"]["runners"][0]
    wait_for("the new runner", web, lambda vm: vm["runner"] == runner)
    wait_for("the end of the update", lambda: status(alpha).get("updates"), lambda seen: seen == [])
    wait_for_health(alpha)
    wait_for_vm([alpha], "web-0")


with subtest("a VM keeps running when only its guest system changes"):
    start_all()
    wait_for_cluster([alpha])
    wait_for_vm([alpha], "web-0")
    alpha.succeed(f"systemctl kill --signal KILL {unit(alpha, 'web-0')}")
    wait_for("its restart", web, lambda vm: (vm["state"], vm["restarts"]) == ("running", 1))
    wait_for_vm([alpha], "web-0")
    before, first = process(alpha, "web-0"), manifest(alpha)
    second = change_system(first, "echo second > /www/system")
    update(second, "update", "live update")
    assert page() == "second"
    assert process(alpha, "web-0") == before
    assert web()["restarts"] == 1, "the count outlives the update"
    roots = alpha.succeed("cd /nix/var/nix/gcroots/blixard && readlink booted_web-0 web-0").split()
    assert roots == first["vms"]["web"]["runners"] + second["vms"]["web"]["runners"], "its kernel's modules are in the first"

with subtest("the VM restarts if its kernel parameters change too"):
    third = change_system(first, "echo third > /www/system", also="sed -i 's/panic=-1/panic=-1 debug/' bin/microvm-run")
    update(third, "restart", "the kernel or their settings have changed")
    assert process(alpha, "web-0") != before
    assert page() == "", "it has booted"
    alpha.succeed("journalctl --unit blixard | grep 'the kernel or their settings have changed'")

with subtest("the VM restarts for a new DNS server, which a switch would not apply"):
    before = process(alpha, "web-0")
    fourth = change_system(third, "echo fourth > /www/system", dns="10.0.0.53")
    update(fourth, "restart", "DNS")
    assert process(alpha, "web-0") != before

with subtest("the VM restarts if its host cannot log in, which is not a failure of the new system"):
    before = process(alpha, "web-0")
    alpha.succeed("blixard ssh web rm /root/.ssh/authorized_keys", timeout=MAX_WAIT)
    fifth = change_system(fourth, "echo fifth > /www/system", dns="10.0.0.53")
    update(fifth, "update", "live update")
    assert process(alpha, "web-0") != before
    alpha.succeed("journalctl --unit blixard | grep 'the live switch did not complete: SSH login failed'")

with subtest("a failed switch fails the update, also across a restart of the agent, and is rolled back"):
    before = process(alpha, "web-0")
    noise = 'echo "warning: the following units failed: app.service" >&2; seq 20 >&2'
    apply(alpha, change_system(fifth, f"echo broken > /www/system; {noise}; exit 4", dns="10.0.0.53"))
    reason = "the live switch failed: exit status 4: the following units failed: app.service"
    assert wait_for_state(alpha, "web-0", "unready")["reason"] == reason, web()
    alpha.succeed("systemctl restart blixard.service")
    wait_for("the rollback", lambda: status(alpha).get("updates"), lambda seen: seen and seen[0]["state"] == "returned")
    assert any(reason in problem for problem in status(alpha)["problems"]), status(alpha)
    assert reason in alpha.succeed("blixard events --vm web")
    assert (page(), process(alpha, "web-0")) == ("fifth", before)
