"""The boot of a Debian cloud image under Blixard, against the same QEMU command by hand, until cloud-init has finished."""

from guests.cloud_image import cloud_image
from image_vms import image_manifest

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "4"))
SOURCE = "/opt/images/debian.qcow2"
DIRECTORY = "/var/lib/blixard/vms/debian-0"
BOOT_TIMEOUT = 600
FINISHED = "Cloud-init.*finished at"

time_limit(BOOT_TIMEOUT * (1 + 2 * ROUNDS))
alpha.binds.append((cloud_image(), SOURCE))
for host in servers:
    host.start()
wait_for_cluster(servers)
alpha.succeed("mkdir -p -m 755 /run/secrets; echo secret > /run/secrets/token")
wanted = image_manifest(servers, {"debian": SOURCE})
# QEMU by hand has no standby either.
del wanted["vms"]["debian"]["volumes"]
# As in the manual. It starts no process in the guest.
wanted["vms"]["debian"]["ready"] = "exec:true"
(runner,) = wanted["vms"]["debian"]["runners"]


def time_boot(start, log):
    """Returns the milliseconds from the command `start` until the stream `log` shows the end of the boot."""
    began = time.monotonic()
    alpha.succeed(f"{start}; grep -aq '{FINISHED}' < <({log})", timeout=BOOT_TIMEOUT)
    return 1000 * (time.monotonic() - began)


def time_managed(start):
    return time_boot(start, "journalctl --follow --lines 0 --identifier debian-0 --output cat --all")


def time_by_hand():
    alpha.succeed("ip tuntap add vm-debian-0 mode tap vnet_hdr; ip link set vm-debian-0 master br0 up; : > /run/console")
    options = "--unit by-hand -p WorkingDirectory=/srv/by-hand -p StandardOutput=append:/run/console"
    took = time_boot(f"systemd-run {options} {runner}/bin/microvm-run", "tail -f /run/console")
    Monitor(str(alpha.path("/srv/by-hand/debian-0.sock"))).execute("system_powerdown")
    alpha.wait_until_fails("systemctl is-active by-hand")
    alpha.succeed("ip link delete vm-debian-0")
    return took


alpha.succeed(f"cat > /run/wanted.json <<'END'\n{json.dumps(wanted)}\nEND")
print(f"the first boot, with the seeding: {time_managed('blixard apply /run/wanted.json') / 1000:.0f} s")
alpha.succeed("mkdir /srv/by-hand; for disk in cloud-init credentials; do "
              f"link=$(readlink {DIRECTORY}/$disk.disk); "
              "cat /proc/$(pgrep -f '[-]name debian-0')/fd/${link##*/} > /srv/by-hand/$disk.disk; done")
alpha.succeed(f"blixard vm stop debian --wait; cp {DIRECTORY}/*.img /srv/by-hand", timeout=BOOT_TIMEOUT)
sides = {"blixard": [], "by hand": []}
for _ in range(ROUNDS):
    sides["by hand"].append([time_by_hand()])
    sides["blixard"].append([time_managed("blixard vm start debian")])
    alpha.succeed("blixard vm stop debian --wait", timeout=BOOT_TIMEOUT)
report.ratio("from the start until cloud-init has finished", sides, gate=1.1, goal=1.02)
