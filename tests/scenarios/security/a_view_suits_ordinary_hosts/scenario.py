"""Views break nothing that ordinary hosts do: unmount, change the resolver, link secrets, and bind single files."""

VMS = "/var/lib/blixard/vms"
QEMU = "exec /usr/bin/qemu-system-x86_64 -accel tcg,tb-size=8 -m 16 -S -nodefaults -display none"
# A computed argument makes the runner's paths unknown.
UNKNOWN_PATHS = "words=$(cat /etc/hostname); exec /usr/bin/tail -f /dev/null"
USER_NETWORKING = f"{QEMU} -netdev user,id=own"


def submit(name, script, change="true", **fields):
    runner = add_stand_in_runner(alpha, name, "qemu", script, 'kill "$MAINPID"')
    runner = add_changed_runner(alpha, runner, f"rm share/microvm/vsock-cid && {change}")
    wanted["vms"][name] = {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "kvm": False,
                           "memoryMiB": 32, "failover": "manual", "minHealthySeconds": 0} | fields
    apply(alpha, wanted)


def declare(name, script, change="true", **fields):
    submit(name, script, change, **fields)
    wait_for_state(alpha, f"{name}-0", "running")
    hypervisor(name)


def hypervisor(name):
    command = f"pid=$(systemctl show -P MainPID blixard-vm@{name}-0) && grep -Eq 'qemu|tail' /proc/$pid/comm && echo $pid"
    return alpha.wait_until_succeeds(command, timeout=MAX_WAIT).strip()


def read(name, path):
    """Returns a file as a hypervisor resolves it, or nothing."""
    return alpha.execute(f"nsenter --target {hypervisor(name)} --mount /usr/bin/cat {path}")[1].strip()


def wait_for_resolver(name, text):
    wait_for("the new resolver", lambda: read(name, "/etc/resolv.conf"), lambda seen: seen == text)


def stop(*names):
    for name in names:
        alpha.succeed(f"blixard vm stop {name} --wait", timeout=MAX_WAIT)


def mount(*points):
    for point in points:
        alpha.succeed(f"mount --mkdir -t tmpfs -o mode=755 disk {point}")


def add_share(tag, source):
    """Returns the commands that add a share to a runner. A file stands in for the socket of its daemon."""
    socket = f"/run/blixard-shares/{tag}.sock"
    alpha.succeed(f"install -D /dev/null {socket}")
    directory = f"share/microvm/virtiofs/{tag}"
    return f"mkdir -p {directory} && echo {source} > {directory}/source && echo {socket} > {directory}/socket"


def is_busy(point):
    """Tries to unmount a file system."""
    status, message = alpha.execute(f"umount {point} 2>&1")
    assert status == 0 or "busy" in message, message
    return status != 0


def bind_stale(path, text, owner="root", mode="644"):
    """Binds a file to `path`, as impermanence does, and then replaces the original."""
    alpha.succeed(f"echo {shlex.quote(text)} | install -D -o {owner} -m {mode} /dev/stdin /persist{path}",
                  f"touch {path} && mount --bind /persist{path} {path} && sed -i '$ a new' /persist{path}")


wait_for_cluster([alpha])
wanted = manifest(alpha)

with subtest("a VM that uses only the root file system has no process beside its hypervisor"):
    declare("plain", QEMU)
    assert alpha.succeed("pgrep --uid blixard-vm").split() == [hypervisor("plain")]

with subtest("the file systems of a VM's directory, of its disks and of its shares are busy until it stops"):
    used = [f"{VMS}/db-0", "/mnt/disks", "/mnt/photos", "/home/bob/music"]
    mount(*used, "/mnt/unused")
    alpha.succeed("mkdir /mnt/disks/db && truncate -s 1M /mnt/disks/db/base.img && chmod -R a+rX /mnt/disks",
                  "ln -s /mnt/photos /srv/photos && chown nobody /home/bob && chmod 700 /home/bob")
    shares = f"{add_share('photos', '/srv/photos')} && {add_share('music', '/home/bob/music')}"
    declare("db", f"{QEMU} -drive if=none,format=raw,read-only=on,file=/mnt/disks/db/base.img", shares)
    assert [point for point in [*used, "/mnt/unused"] if is_busy(point)] == used
    alpha.fail(f"ls -l /proc/{hypervisor('db')}/fd | grep -E ' (/|{'|'.join(used)})$'")

    crashed = hypervisor("db")
    alpha.succeed(f"kill -KILL {crashed}")
    wait_for("a restart", lambda: hypervisor("db"), lambda pid: pid != crashed)
    assert all(map(is_busy, used))
    stop("db")
    assert not any(map(is_busy, used))

with subtest("so is that of a task's file, and the task has no child to wait for"):
    mount("/mnt/input")
    alpha.succeed("echo x | install -m 644 /dev/stdin /mnt/input/file")
    name = run_task(alpha, "tail -f /mnt/input/file")
    alpha.wait_until_succeeds(f"blixard task logs {name} | grep x", timeout=MAX_WAIT)
    assert is_busy("/mnt/input")
    alpha.fail(f"pgrep --parent $(systemctl show -P MainPID blixard-task@{name})")
    alpha.succeed(f"blixard task cancel {name}")
    wait_for("the task's end", lambda: is_busy("/mnt/input"), lambda busy: not busy)

with subtest("a VM with unknown paths keeps no file system of another VM busy"):
    mount("/mnt/keys")
    alpha.succeed("echo x | install -D -m 440 -g kvm /dev/stdin /mnt/keys/mail/key")
    declare("mail", QEMU, "echo '#: key /mnt/keys/mail/key' > bin/blixard-credentials", needs=["file:/mnt/keys/mail/key"])
    declare("free", UNKNOWN_PATHS)
    stop("mail")
    assert not is_busy("/mnt/keys")
    alpha.fail(f"grep /mnt/keys /proc/{hypervisor('free')}/mountinfo")

with subtest("user networking follows the host to systemd-resolved, and back, without seeing the rest of /etc"):
    alpha.succeed("rm -rf /etc/resolv.conf /run/systemd/resolve; echo 'nameserver 192.0.2.1' > /etc/resolv.conf")
    declare("web", USER_NETWORKING)
    wait_for_resolver("web", "nameserver 192.0.2.1")
    alpha.succeed("mkdir -p /run/systemd/resolve; echo 'nameserver 127.0.0.53' > /run/systemd/resolve/stub-resolv.conf",
                  "ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf")
    wait_for_resolver("web", "nameserver 127.0.0.53")
    alpha.succeed("rm /etc/resolv.conf; echo 'nameserver 192.0.2.2' > /etc/resolv.conf")
    wait_for_resolver("web", "nameserver 192.0.2.2")
    assert read("web", "/etc/os-release") == ""

with subtest("a secret's link may belong to the VM user, as sops-nix makes it"):
    alpha.succeed("install -d -m 755 /run/secrets /srv/keys",
                  "echo key | install -m 400 -o blixard-vm /dev/stdin /run/secrets/app",
                  "ln -s /run/secrets/app /srv/keys/app && chown -h blixard-vm /srv/keys/app")
    declare("app", f"{QEMU} -fw_cfg name=opt/key,file=/srv/keys/app")
    assert read("app", "/srv/keys/app") == "key"

with subtest("a stale bind mount is shown as the host has it"):
    bind_stale("/etc/hosts", "192.0.2.9 printer")
    bind_stale("/etc/own-key", "own", owner="blixard-vm", mode="400")
    declare("stale", f"{QEMU} -fw_cfg name=opt/key,file=/etc/own-key")
    assert (read("stale", "/etc/hosts"), read("stale", "/etc/own-key")) == ("192.0.2.9 printer", "own")

with subtest("one that the VM user cannot read stops no VM"):
    bind_stale("/etc/backup-key", "root's", mode="600")
    declare("closed", f"test -r /etc/backup-key; {QEMU}")
    assert read("closed", "/etc/backup-key") == ""

with subtest("a disk that is a stale bind mount fails the start, because writes to a copy would be lost"):
    bind_stale(f"{VMS}/disk.img", "rows", owner="blixard-vm")
    submit("lost", f"{QEMU} -drive if=none,format=raw,file={VMS}/disk.img")
    alpha.wait_until_succeeds("blixard logs lost | grep 'bind mount of a deleted file'", timeout=MAX_WAIT)
