"""The fence uses a hardware watchdog whose driver is loaded after it has started."""

SOFTDOG = {"Software Watchdog": 3}
ITCO = {"iTCO_wdt": 3}


def wait_for_watchdogs(expected):
    wait_for(f"the watchdogs {expected}", alpha.active_watchdogs, lambda seen: seen == expected, 10 * SLOWDOWN)


def crash_fence_with_lease(lease):
    """The next fence is armed with this lease."""
    wanted = manifest(alpha)
    wanted["cluster"]["lease"] = lease
    apply(alpha, wanted)
    alpha.succeed("systemctl kill --signal=KILL blixard-fence.service")


def doctor():
    return " ".join(alpha.execute("blixard doctor")[1].split())


with subtest("without the driver, the fence uses softdog"):
    alpha.kernel_parameters.append("modprobe.blacklist=iTCO_wdt")
    start_all()
    wait_for_cluster(machines)
    wait_for_watchdogs(SOFTDOG)
    fence = alpha.get_unit_property("blixard-fence.service", "MainPID")

with subtest("the same fence switches to the hardware once it appears"):
    alpha.succeed("modprobe iTCO_wdt")
    wait_for_watchdogs(ITCO)
    assert alpha.get_unit_property("blixard-fence.service", "MainPID") == fence

with subtest("iTCO cannot meet the fast lease, and doctor says so"):
    assert "software watchdog" not in doctor()
    crash_fence_with_lease("fast")
    wait_for_watchdogs(ITCO | {"Software Watchdog": 2})
    assert "software watchdog" in doctor()

with subtest("a crash of the fence leaves neither device unattended"):
    crash_fence_with_lease("default")
    wait_for_watchdogs(ITCO)
    restarted = uptime(alpha)
    wait_for("both timeouts to pass", lambda: uptime(alpha), lambda now: now > restarted + 7)

with subtest("the hardware resets the host when its kernel has crashed"):
    alpha.execute("echo c > /proc/sysrq-trigger", timeout=10)
    alpha.wait_for_hardware_reset()
