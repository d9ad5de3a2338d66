"""A VM that shares the Nix store by virtiofs, or has a macvtap, runs on any suitable host and leaves nothing behind."""

hosts = [alpha, beta, gamma]
SHARE = "blixard-store@files-0"
# The rig's guest mounts its virtiofs share at /www/data. This is what modules/guest/replica.nix does to a runner.
WITH_STORE_SHARE = """
    sed -i s,files-0-data.sock,files-0.store, bin/microvm-run share/microvm/virtiofs/data/socket
    echo /nix/store > share/microvm/virtiofs/data/source
    daemon='/usr/bin/virtiofsd --shared-dir=/nix/store --readonly --fd=3 --sandbox=none'
    printf '#!/bin/sh\\nexec %s\\n' "$daemon" > bin/blixard-store-share
    chmod 755 bin/blixard-store-share
""".strip()
WITH_MACVTAP = """
    rm -r share/microvm/* bin/microvm-shutdown
    echo 'vm-edge-0 02:00:00:00:02:01 uplink MODE' > share/microvm/macvtap-interfaces
    printf '#!/bin/sh\\nexec sleep infinity\\n' > bin/microvm-run
""".strip()


def changed_runner(change):
    (runner,) = {add_changed_runner(host, template["runners"][0], change) for host in hosts}
    return runner


def declare(name, runner, **fields):
    apply(alpha, manifest(alpha) | {"vms": {name: template | {"runners": [runner], "requires": {}} | fields}})


def wait_for_store(client):
    """Waits until the guest serves a file of its host's store."""
    url = f"http://{address('files-0')}/data/{runner.removeprefix('/nix/store/')}/share/microvm/hypervisor"
    wait_for("the guest to read", lambda: client.execute(f"curl -sf -m 2 {url}")[1], lambda text: text == "qemu\n")


def leftovers(host):
    units = host.succeed(f"systemctl list-units --state=active,deactivating --no-legend '{SHARE}.*'")
    return units + host.execute("pgrep -a virtiofsd; find /run/blixard-shares /run/blixard/vms -name '*store*'")[1]


def kill_cleanups(host, instance):
    """On some kernels, ExecStopPost= dies at once in a cgroup that the fence has killed."""
    drop_in = shlex.quote("[Service]\nExecStopPost=\nExecStopPost=/bin/sh -c 'kill -KILL $$$$'")
    path = f"/run/systemd/system/blixard-auto@{instance}.service.d/killed.conf"
    host.succeed(f"echo {drop_in} | install -D -m 644 /dev/stdin {path}", "systemctl daemon-reload")


def has_tap(host):
    return host.execute("test -e /sys/class/net/vm-files-0")[0] == 0


def macvtap_index():
    return beta.execute("cat /sys/class/net/vm-edge-0/ifindex")[1]


start_all()
wait_for_cluster(hosts)
wait_for("armed fences", lambda: [it.get("lease") for it in status(alpha)["nodes"]], lambda seen: seen == ["armed"] * 3)
template = manifest(alpha)["vms"]["files"]

with subtest("a macvtap is created on the host that has its link, without IPv6"):
    # Only devtmpfs creates /dev/tapN, and the rig's hosts have none.
    beta.succeed(
        "ip link add uplink type veth peer name switch && ip link set uplink up && ip link set switch up",
        "first=$(cat /sys/class/net/uplink/ifindex); for n in $(seq 1 20); do touch /dev/tap$((first + n)); done",
    )
    declare("edge", changed_runner(WITH_MACVTAP.replace("MODE", "bridge")), needs=["link:uplink"])
    shown = wait_for_state(alpha, "edge-0", "running")
    assert (shown["node"], shown["failover"]) == ("beta", "automatic"), shown
    assert "macvtap mode bridge" in beta.succeed("ip -details link show vm-edge-0")
    assert beta.succeed("ip -6 address show dev vm-edge-0") == ""
    owner, mode, group = beta.succeed("stat -c '%U %a %g' /dev/tap$(cat /sys/class/net/vm-edge-0/ifindex)").split()
    groups = beta.succeed(f"grep Groups: /proc/{process(beta, 'edge-0').split()[0]}/status").split()
    assert (owner, mode) == ("root", "660") and group in groups, groups
    beta.fail(f"getent group {group}")

with subtest("the macvtap is recreated after a crash of the VM"):
    before = macvtap_index()
    beta.succeed("systemctl kill --signal=SEGV blixard-auto@edge-0")
    wait_for("a new macvtap", macvtap_index, lambda seen: seen not in ("", before))

with subtest("a manifest alone cannot take a link away from its host, and a killed cleanup leaves no macvtap"):
    kill_cleanups(beta, "edge-0")
    declare("edge", changed_runner(WITH_MACVTAP.replace("MODE", "passthru")), needs=["link:uplink"])
    wait_for("the refusal", lambda: alpha.succeed("blixard logs edge"), lambda text: "exclusive use of uplink" in text)
    assert macvtap_index() == ""

with subtest("the guest reads the store through a daemon that sees nothing else"):
    runner = changed_runner(WITH_STORE_SHARE)
    declare("files", runner, sharesStore=True)
    first = wait_for_vm(hosts, "files-0")
    wait_for_store(first)
    daemon = first.get_unit_property(f"{SHARE}.service", "MainPID")
    assert first.succeed(f"stat -c %u /proc/{daemon}") != "0\n"
    assert first.succeed(f"find /proc/{daemon}/root/var /proc/{daemon}/root/etc -type f || true") == ""
    wait_until_gone(hosts, "edge-0", ["files-0"])

with subtest("a daemon that exits, even with status 0, restarts the VM"):
    before = first.get_unit_property(unit(first, "files-0"), "MainPID")
    first.succeed(f"kill -TERM {daemon}")
    wait_for("the VM to be killed", lambda: first.execute(f"test -e /proc/{before}")[0], lambda code: code != 0)
    wait_for_store(first)

with subtest("the VM fails over"):
    first.crash()
    rest = [host for host in hosts if host is not first]
    second = wait_for_vm(rest, "files-0")
    wait_for_store(second)

with subtest("a stop leaves no daemon and no socket"):
    second.succeed("blixard vm stop files")
    wait_for("the share to be gone", lambda: leftovers(second), lambda seen: seen == "")
    second.fail("journalctl --unit blixard-remove-devices@files-0 | grep Starting")

with subtest("a VM whose cleanup is killed starts again, and its stop leaves no tap, daemon or socket"):
    second.succeed(f"blixard node cordon {next(host.name for host in rest if host is not second)}")
    kill_cleanups(second, "files-0")
    second.succeed("blixard vm start files --wait", timeout=MAX_WAIT)
    boot = wait_for_answer(second, "files-0")
    second.succeed("systemctl kill --kill-whom=main --signal=KILL blixard-fence.service")
    wait_for("another boot", lambda: answer(second, "files-0"), lambda seen: seen not in ("", boot))
    wait_for_store(second)
    assert has_tap(second)
    second.succeed("blixard vm stop files --wait", timeout=MAX_WAIT)
    assert not has_tap(second)
    wait_for("the share to be gone", lambda: leftovers(second), lambda seen: seen == "")
