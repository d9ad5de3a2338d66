"""A VM starts in its view, or not at all, whatever happens to the host's agent, mounts and other file systems."""

VMS = "/var/lib/blixard/vms"
# A FUSE file system without a server, on which every access blocks.
HANG = ("exec 3<> /dev/fuse; mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0,allow_other hung /mnt/hung; "
        "exec tail -f /dev/null")


def declare(name, script):
    runner = add_stand_in_runner(alpha, name, "qemu", script)
    runner = add_changed_runner(alpha, runner, "rm share/microvm/vsock-cid")
    wanted["vms"][name] = {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "kvm": False,
                           "memoryMiB": 32, "failover": "manual", "minHealthySeconds": 0}
    apply(alpha, wanted)
    wait_for_state(alpha, f"{name}-0", "running")


def serve(arguments=""):
    """Returns the script of a runner whose paths are known. Its hypervisor only waits."""
    return f"exec /usr/bin/qemu-system-x86_64 -accel tcg,tb-size=8 -m 16 -S -nodefaults -display none {arguments}"


def hypervisor(name):
    command = f"pid=$(systemctl show -P MainPID blixard-vm@{name}-0) && grep -Eq 'qemu|tail' /proc/$pid/comm && echo $pid"
    return alpha.wait_until_succeeds(command, timeout=MAX_WAIT).strip()


def sees(name, path):
    return alpha.execute(f"test -e /proc/{hypervisor(name)}/root{path}")[0] == 0


def restart(name, command="blixard vm stop {0} --wait && blixard vm start {0}"):
    alpha.succeed(command.format(name), timeout=MAX_WAIT)
    assert not sees(name, f"{VMS}/db-0") and sees(name, f"{VMS}/{name}-0")


with subtest("a share does not show another VM's directory in it, and no view has the host's private keys"):
    wait_for_cluster([alpha])
    wanted = manifest(alpha)
    alpha.succeed("mkdir -p /etc/ssl/private /mnt/hung /mnt/usb; echo x > /etc/ssl/private/key; chmod -R a+rX /etc/ssl",
                  "mount -t tmpfs tmpfs /mnt/usb; touch /mnt/usb/file")
    declare("db", "ls /mnt/hung/disk.img; " + serve())
    declare("web", serve("-fsdev local,id=all,path=/var/lib,readonly=on,security_model=none"))
    declare("mounts", "test -d /mnt; exec /usr/bin/tail -f /dev/null")
    assert sees("web", "/var/lib/dpkg") and not sees("web", f"{VMS}/db-0")
    assert not sees("web", "/etc/ssl/private/key")

with subtest("a restart needs no agent, and leaves no mount on the host"):
    alpha.succeed("systemctl stop blixard.service")
    mounts = alpha.succeed("findmnt --raw --noheadings --output TARGET")
    for name in ["web", "mounts"]:
        restart(name, "systemctl restart blixard-vm@{0}-0")
    assert alpha.succeed("findmnt --raw --noheadings --output TARGET") == mounts
    alpha.succeed("systemctl start blixard.service")
    wait_for_cluster([alpha])

with subtest("a file system that the host unmounts does not stay in a view of its parent"):
    assert sees("mounts", "/mnt/usb/file")
    alpha.succeed("umount /mnt/usb")
    assert not sees("mounts", "/mnt/usb/file")

with subtest("a file system of another VM that hangs delays no start"):
    alpha.succeed("[ -e /dev/fuse ] || mknod /dev/fuse c 10 229", f"systemd-run --unit hung sh -ec '{HANG}'")
    alpha.wait_until_succeeds("grep /mnt/hung /proc/mounts")
    for name in ["web", "mounts"]:
        restart(name)
    alpha.succeed("systemctl stop hung; umount /mnt/hung")

with subtest("a host with 300 mounts, as with many containers, and a VM with 5,000 files"):
    alpha.succeed("for n in $(seq 300); do mount --mkdir -t tmpfs tmpfs /mnt/many/$n; done",
                  f"cd {VMS}/web-0 && seq 5000 | xargs touch")
    for name in ["web", "mounts"]:
        restart(name)
    alpha.succeed("umount /mnt/many/*")

with subtest("a view that cannot be completed fails the start, instead of leaving the VM unconfined"):
    drop_in = "/run/systemd/system/blixard-vm@web-0.service.d"
    setting = "SystemCallFilter=~symlink:ENOSPC symlinkat:ENOSPC"
    alpha.succeed(f"mkdir -p {drop_in} && printf '[Service]\\n{setting}\\n' > {drop_in}/fail.conf",
                  "systemctl daemon-reload")
    alpha.succeed("blixard vm stop web --wait", "blixard vm start web", timeout=MAX_WAIT)
    alpha.wait_until_succeeds("blixard logs web | grep 'in its view: No space left'", timeout=MAX_WAIT)
    alpha.fail("pgrep -f id=al[l]")
    alpha.succeed(f"rm {drop_in}/fail.conf", "systemctl daemon-reload")
    restart("web")
