"""A Debian guest with a static address and vhost-net reads from a USB device, also after a replug and a failover."""

from guests.cloud_image import cloud_image
from guests.qemu_agent import GuestAgent
from image_vms import image_manifest
from kvm.usb import CONTROLLER, SerialAdapter

time_limit(1200 * SLOWDOWN)
VM = "appliance-0"
ADDRESS = "192.168.1.221"
SOURCE = "/srv/debian.qcow2"
BOOT_TIMEOUT = 400 * SLOWDOWN
SENT_PACKETS = f"cat /sys/class/net/vm-{VM}/statistics/rx_packets"
guest = GuestAgent(VM).run


def read_device(host):
    return guest(host, "until [ -e /dev/ttyUSB0 ]; do sleep 1; done;"
                       "exec 3<>/dev/ttyUSB0; stty raw -echo clocal <&3; echo >&3; head -n 1 <&3")


def wait_for_boot(host):
    wait_for("the boot", lambda: row(status(alpha)["vms"], "instance", VM),
             lambda vm: (vm.get("state"), vm.get("node")) == ("running", host.name), BOOT_TIMEOUT)
    alpha.succeed(f"ping -c 1 -w 30 {ADDRESS}")


with subtest("the VM waits for a host with its device, and another device with the same id does not count"):
    for host in (beta, gamma):
        host.devices.append(CONTROLLER)
    gamma.raw_disks.append(cloud_image())
    start_all()
    wait_for_cluster(machines)
    gamma.succeed(f"install -m 644 /dev/vdc {SOURCE}", timeout=BOOT_TIMEOUT)
    for host in (beta, gamma):
        SerialAdapter(host, "other", port=1)
    apply(alpha, image_manifest(machines, {"appliance": SOURCE}))
    assert "has no USB device 0403:6001" in wait_for_problem(alpha, "instance-pending")["message"]

with subtest("the guest reads from the device, and has two queues in the host's kernel"):
    stick = SerialAdapter(gamma, "stick-gamma", port=2)
    wait_for_boot(gamma)
    assert read_device(gamma) == "stick-gamma"
    assert guest(gamma, "ls /sys/class/net/eth0/queues").split() == ["rx-0", "rx-1", "tx-0", "tx-1"]
    assert gamma.succeed("ps -eLo comm | grep -c ^vhost-").strip() == "2"

with subtest("a standby without the device has a copy, and is reported until it gets one"):
    assert wait_until_in_sync(machines, VM) == (gamma, beta)
    assert "beta: has no USB device" in wait_for_problem(alpha, "standby-unavailable")["message"]
    assert "once beta provides usb:" in alpha.succeed("blixard explain appliance --json")
    SerialAdapter(beta, "stick-beta", port=2)
    wait_for("a standby with the device", lambda: status(alpha)["survival"], lambda survival: survival["survives"])
    assert "image.usb" in alpha.fail("blixard vm move appliance --to beta --live --yes 2>&1")

with subtest("an unplugged device is reported, and returns on another port although the agent was killed"):
    before = process(gamma, VM)
    stick.unplug()
    assert "not plugged into gamma" in wait_for_problem(alpha, "usb-device-missing")["message"]
    guest(gamma, "while [ -e /dev/ttyUSB0 ]; do sleep 1; done")
    # The guest monitor reports the problem at once, but the host lists its devices only every few seconds.
    alpha.wait_until_succeeds("blixard explain appliance | grep 'gamma: has no USB device'", timeout=MAX_WAIT)
    gamma.succeed("systemctl kill --signal KILL blixard.service blixard-disk-watch.service")
    SerialAdapter(gamma, "stick-gamma", port=3)
    assert read_device(gamma) == "stick-gamma"
    wait_for_health(alpha)
    assert process(gamma, VM) == before

with subtest("the suspended guest sends nothing, and after the failover it reads from the standby's device"):
    guest(gamma, "cloud-init status --wait; sync;"
                 "systemd-run bash -c 'while :; do echo > /dev/udp/192.168.1.3/9; sleep 0.05; done'")
    sent = int(gamma.succeed(SENT_PACKETS))
    wait_for("the guest's packets", lambda: int(gamma.succeed(SENT_PACKETS)), lambda count: count > sent + 10)
    network.partition(["gamma"], ["alpha", "beta"])
    wait_for("the suspension", lambda: is_suspended(gamma, VM), bool)
    sent = gamma.succeed(SENT_PACKETS)
    gamma.fail(f"ping -c 1 -w 10 {ADDRESS}")
    assert gamma.succeed(SENT_PACKETS) == sent
    gamma.crash()
    wait_for_boot(beta)
    assert read_device(beta) == "stick-beta"
