"""A Debian cloud image under the module's runner: its first boot, a live migration, a failover, and a restore."""

from browser import Browser, open_display
from guests.cloud_image import cloud_image
from guests.qemu_agent import GuestAgent
from image_vms import image_manifest

time_limit(3600)
hosts = [alpha, beta, gamma]
VM = "debian-0"
BOOT_TIMEOUT = 900
SLOW_HOOK = "#!/bin/sh\n[ $1 = thaw ] || timeout 50 tail -f /dev/null || true\n"
SOURCE = "/opt/images/debian.qcow2"
agent = GuestAgent(VM).send
guest = GuestAgent(VM).run


def shown(host):
    return row(status(host)["vms"], "instance", VM)


def wait_until_ready(alive):
    """Returns the host on which the guest has finished its boot."""
    names = [host.name for host in alive]
    vm = wait_for(f"{VM} to be ready", lambda: shown(alive[0]),
                  lambda vm: vm.get("state") == "running" and vm["node"] in names, BOOT_TIMEOUT)
    return named(alive, vm["node"])


def identity(host):
    return guest(host, "cat /root/boots /etc/machine-id /etc/ssh/ssh_host_ed25519_key.pub /sys/class/dmi/id/product_uuid")


with subtest("the first boot gets the host name, the address, a credential and the whole disk"):
    for host in hosts:
        host.binds.append((cloud_image(), SOURCE))
    start_all()
    for host in hosts:
        host.succeed("mkdir -p /srv/backup /run/secrets; echo first-secret > /run/secrets/token; chmod 755 /run/secrets")
    wait_for_cluster(hosts)
    apply(alpha, image_manifest(hosts, {"debian": SOURCE}))
    wait_until_ready(hosts)
    primary, standby = wait_until_in_sync(hosts, VM)
    (address,) = shown(alpha)["addresses"]
    assert "SSH-2.0-OpenSSH" in standby.wait_until_succeeds(f"socat -T 5 -u TCP:{address}:22 - | grep SSH")
    found = guest(primary, "cat /proc/sys/kernel/hostname /run/credstore/token /root/boots").split()
    assert found == [VM, "first-secret", "first-boot"], found
    assert "default via 192.168.1.254" in guest(primary, "ip route")
    assert int(guest(primary, "blockdev --getsize64 /dev/vda2")) > 1200 << 20
    primary.fail(f"grep -c first-secret /var/lib/blixard/vms/{VM}/root.img")
    first = identity(primary)

with subtest("status shows an address that only the guest knows"):
    guest(primary, "ip address add 10.9.8.7/24 dev eth0")
    wait_for("the guest's address", lambda: shown(standby)["guestAddresses"], lambda seen: seen == ["10.9.8.7"])

with subtest("its screen is seen in Chromium"):
    network.attach_rig()
    browser = Browser()
    operator = alpha.succeed("cd /run; blixard user add ada --role operator >&2; cat ada.pem")
    page = browser.sign_in("https://192.168.1.1:7421", operator)
    open_display(page, VM)
    page.screenshot(path=scratch / "display.png")
    keep(scratch / "display.png")
    page.close()

with subtest("a backup has writes that the guest had not flushed, and a forgotten freeze is thawed"):
    guest(primary, "echo backed-up > /root/orders")
    said = standby.succeed("blixard volume backup debian 2>&1", timeout=MAX_WAIT)
    assert "crash-consistent" not in said, said
    assert agent(primary, ("guest-fsfreeze-freeze", {}), ("guest-fsfreeze-status", {})) == "frozen"
    wait_for("a thaw", lambda: agent(primary, ("guest-fsfreeze-status", {})), lambda seen: seen == "thawed")

with subtest("the clock is set after a pause"):
    guest(primary, "date -s '-1 hour'")
    alpha.succeed("blixard vm pause debian && blixard vm resume debian")
    wait_for("the clock", lambda: agent(primary, ("guest-get-time", {})) / 1e9 - time.time(), lambda offset: abs(offset) < 5)

with subtest("it migrates live"):
    boot = guest(primary, "cat /proc/sys/kernel/random/boot_id")
    print(f"    pause: {migrate(alpha, VM, standby)} ms")
    primary, standby = wait_until_in_sync(hosts, VM)
    assert guest(primary, "cat /proc/sys/kernel/random/boot_id") == boot
    standby.succeed(f"ping -c 1 -w 30 {address}")

with subtest("it fails over with its data, and does not repeat its first boot"):
    # For the next step. The guest agent reads its configuration when it starts.
    guest(primary, f"printf %s {shlex.quote(SLOW_HOOK)} > /root/hook; chmod +x /root/hook; mkdir -p /etc/qemu;"
                   "printf '[general]\\nfsfreeze-hook=/root/hook\\n' > /etc/qemu/qemu-ga.conf")
    guest(primary, "echo replicated >> /root/orders; sync")
    standby.succeed("echo second-secret > /run/secrets/token")
    alive = [host for host in hosts if host is not primary]
    lead_from(standby, hosts)
    primary.crash()
    primary = wait_until_ready(alive)
    assert primary is standby
    (other,) = [host for host in alive if host is not primary]
    assert guest(primary, "cat /root/orders /run/credstore/token").split() == ["backed-up", "replicated", "second-secret"]
    assert identity(primary) == first
    other.succeed(f"ping -c 1 -w 30 {address}")

with subtest("a freeze that takes longer than the liveness check allows is a warning, and kills nothing"):
    before = process(primary, VM)
    assert "crash-consistent" in other.succeed("blixard volume snapshot debian 2>&1", timeout=BOOT_TIMEOUT)
    wait_for("a thaw", lambda: agent(primary, ("guest-fsfreeze-status", {})), lambda seen: seen == "thawed")
    assert process(primary, VM) == before

with subtest("it shuts down cleanly, and is restored from the backup"):
    other.succeed("blixard volume restore debian --restart --yes", timeout=BOOT_TIMEOUT)
    assert wait_until_ready(alive) is primary
    assert shown(other)["lastExit"] == "shutdown", shown(other)
    assert guest(primary, "cat /root/orders") == "backed-up"
    assert identity(primary) == first

with subtest("a stop during the boot is repeated until the guest shuts down"):
    other.succeed("blixard vm stop debian --wait", "blixard vm start debian", timeout=BOOT_TIMEOUT)
    wait_for("the hypervisor", lambda: is_active(primary, VM), bool)
    other.succeed("blixard vm stop debian --wait", timeout=BOOT_TIMEOUT)
    assert shown(other)["lastExit"] == "shutdown", shown(other)
