"""The Debian guest of postgres.py without a database, on the root volume that the module renders for a NixOS guest.

The runner has the module's volume list, drive and commands that create the image. As on NixOS, the system is a read-only
disk, the initrd mounts the empty volume by its label, and the guest generates its host key unless it has one.
"""

import json
import re
from collections.abc import Sequence
from typing import Any

from host import Host

from guests import postgres
from guests.postgres import ADDRESS, ROOT, SSH_UNIT

RENDERED = ROOT / "tests/rendered/root-volume.json"
HOST_KEY = "/etc/ssh/ssh_host_ed25519_key"
INIT = """#!/bin/busybox sh
set -e
/bin/busybox --install -s /bin
mkdir -p /dev /proc /system /guest
mount -t devtmpfs dev /dev
mount -t proc proc /proc
for module in $(cat /modules/order /ext4-modules/order); do insmod /*modules/$module.ko; done
ip address add {address}/24 dev eth0
ip link set eth0 up

mount -t ext4 -o ro /dev/vda /system
mount -t {fs_type} "$(findfs LABEL={label})" /guest
cd /guest
if [ ! -e usr ]; then
  mkdir -p dev proc root run sys tmp var/log/journal
  cp -a /system/bin /system/lib /system/lib64 /system/sbin /system/etc /system/var .
  rm -f etc/ssh/ssh_host_* etc/systemd/system/sshd.service
  ln -s /dev/null etc/systemd/system/systemd-modules-load.service
  cp -r /release/etc /release/nix .
  mkdir etc/systemd/system/multi-user.target.wants
  for unit in {units}; do ln -s "../$unit" etc/systemd/system/multi-user.target.wants; done
  mkdir usr
fi
mount --bind /system/usr usr
mount -t tmpfs local usr/local
cp -r /release/usr/local/bin usr/local
mount -t tmpfs -o mode=755 run run
ln -s / run/current-system
exec switch_root . /usr/lib/systemd/systemd
"""
KEY_UNIT = f"""[Unit]
Before=sshd.service
ConditionFileNotEmpty=!{HOST_KEY}
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/bin/ssh-keygen -q -t ed25519 -N "" -f {HOST_KEY}
"""
RUN = """#!/bin/bash
{preparation}
exec {machine} \\
  -drive id=vdb,format=raw,file=login.pub,if=none,read-only=on -device virtio-blk-device,drive=vdb \\
  -drive {drive} -device virtio-blk-device,drive=vdc "$@"
"""


def rendered() -> dict[str, Any]:
    """Returns the output of tests/lib/root-volume.nix."""
    return dict(json.loads(RENDERED.read_text()))


def preparation() -> str:
    """Returns the commands that create the image, with this machine's programs."""
    return re.sub(r"/nix/store/[^/\s]+/bin", "/usr/bin:/usr/sbin", "\n".join(rendered()["preparation"]))


def add_release(hosts: Sequence[Host], system: str) -> str:
    """Adds the guest's runner to the stores of the hosts, and returns its path."""
    volume = rendered()
    file_system = volume["fileSystem"]
    units = ["blixard-login.service", "sshd.service", "sshd-keygen.service"]
    # This Debian has no generators, which would derive the unit from the option.
    if "x-systemd.growfs" in file_system["options"]:
        units.append("systemd-growfs-root.service")

    label = file_system["device"].removeprefix("/dev/disk/by-label/")
    initrd = {
        "init": INIT.format(address=ADDRESS, fs_type=file_system["fsType"], label=label, units=" ".join(units)),
        **postgres.release_files({"sshd": SSH_UNIT, "sshd-keygen": KEY_UNIT}),
    }
    # A container may forbid io_uring.
    drive = volume["drive"].replace(",aio=io_uring", "")
    runner = {
        "bin/microvm-run": RUN.format(preparation=preparation(), machine=postgres.machine(system), drive=drive),
        "bin/blixard-volumes": volume["volumeList"],
    }
    return postgres.add_runner(hosts, initrd, runner)
