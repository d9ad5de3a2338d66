"""A VM of microvm.nix's host module is adopted with its volumes after a dry run, and continues with its data."""

page = "http://192.168.1.140"
before = "/var/lib/microvms/Old_disks"

# The same steps as in microvm.nix, in one unit instead of four.
host_module = r"""[Service]
Environment=PATH=/usr/lib/nixpkgs/coreutils/bin
WorkingDirectory=/var/lib/microvms/%i
ExecStartPre=+/var/lib/microvms/%i/current/bin/tap-up
ExecStartPre=+/bin/ip link set vm-disks-0 master br0
ExecStart=/var/lib/microvms/%i/current/bin/microvm-run
ExecStop=/var/lib/microvms/%i/current/bin/microvm-shutdown
ExecStopPost=+/var/lib/microvms/%i/current/bin/tap-down
Restart=always
User=blixard-vm
"""


def asked(name):
    return int(beta.execute(f"curl -sf {page}/{name}")[1] or -1)


with subtest("a VM runs on a host, outside the cluster"):
    start_all()
    wait_for_cluster([alpha, beta], servers=1)
    runner = beta.succeed("ls -d /nix/store/*-microvm-qemu-disks-0").strip()
    beta.succeed(
        f"mkdir -p {before}/toplevel/etc && ln -s {runner} {before}/current && chown blixard-vm {before}",
        f"echo 0123456789abcdef0123456789abcdef > {before}/toplevel/etc/machine-id",
        f"echo mx1 > {before}/toplevel/etc/hostname",
        f"cat > /run/systemd/system/microvm@.service <<'END'\n{host_module}END",
        "systemctl daemon-reload && systemctl start microvm@Old_disks",
    )
    wait_for("the guest to count", lambda: asked("number"), lambda number: number > 0)

with subtest("a dry run shows the plan and changes nothing"):
    assert "no microvm.nix VM found in" in beta.execute("blixard vm adopt web 2>&1")[1]
    assert "--name old-disks" in beta.fail("blixard vm adopt Old_disks --yes 2>&1")
    said = beta.succeed("blixard vm adopt Old_disks --name disks")
    assert 'hostName = "mx1";' in said and "host =" not in said, said
    assert "stop microvm@Old_disks.service" in said and "copy disk1.img, 8 MiB" in said, said
    assert 'microvm.machineId = "01234567-89ab-cdef-0123-456789abcdef";' in said, said
    beta.succeed("systemctl is-active microvm@Old_disks")

with subtest("an interrupted adoption restarts the old VM, and a rerun converts its share"):
    beta.succeed(
        "mkdir -p /var/lib/microvms/files/current/bin /srv/state /srv/bin && echo orders > /srv/state/orders",
        "printf '#!/bin/sh\\nexec vmm --9p /srv/state,state -d /dev/null\\n'"
        " > /var/lib/microvms/files/current/bin/microvm-run",
        "printf '[Service]\\nExecStart=/bin/sleep infinity\\n' > /run/systemd/system/microvm@files.service",
        "systemctl daemon-reload && systemctl start microvm@files",
    )
    said = beta.succeed("blixard vm adopt files")
    assert "  --convert-share /srv/state\n" in said and "nor backed up:\n  /dev/null\n" in said, said
    adopt = "blixard vm adopt files --convert-share /srv/state --yes"
    for signal in ["INT", "KILL"]:
        # This e2fsck signals the command, and exits when the command does.
        beta.succeed(f"printf '#!/bin/sh\\nkill -{signal} $PPID; exec tail --pid $PPID -f /dev/null' > /srv/bin/e2fsck")
        said = beta.fail(f"chmod +x /srv/bin/e2fsck; PATH=/srv/bin:$PATH {adopt} 2>&1")
        assert signal == "KILL" or "restarting microvm@files" in said and "cancelled" in said, said
        beta.wait_for_unit("microvm@files.service")
        beta.fail("test -e /var/lib/blixard/vms/files-0")
    said = beta.succeed(adopt, timeout=MAX_WAIT)
    assert '{ image = "share-state.img"; mountPoint = MOUNT_POINT; size = 256; }' in said, said
    assert beta.succeed("debugfs -R 'cat orders' /var/lib/blixard/vms/files-0/share-state.img") == "orders\n"
    beta.fail("systemctl is-active microvm@files")

with subtest("the VM continues in the cluster, and its directory is unchanged"):
    beta.succeed("blixard vm adopt Old_disks --name disks --yes", timeout=MAX_WAIT)
    assert beta.execute("systemctl is-active microvm@Old_disks")[0] != 0
    # A reboot before the switch would otherwise outdate the copies.
    beta.fail("systemctl start microvm@Old_disks")
    assert "already been adopted as disks" in beta.fail("blixard vm adopt Old_disks --name other --yes 2>&1")
    last = int(beta.succeed(f"head -n 1 {before}/disk0.img"))
    size = "--vcpus 1 --memory 96M --memory-overhead 256M --disk 16M --no-kvm"
    alpha.succeed(f"blixard vm create disks --runner {runner} {size}")
    assert wait_for_vm([alpha, beta], "disks-0") is beta
    assert wait_for("the guest to begin", lambda: asked("began"), lambda number: number >= 0) == last
    assert int(beta.succeed(f"head -n 1 {before}/disk0.img")) == last

undo = "blixard vm adopt Old_disks --undo"

with subtest("microvm.nix cannot start the VM while it is in the cluster, as it tries to after a rollback"):
    beta.fail("systemctl start microvm@Old_disks")
    wait_for("the hint", lambda: beta.succeed("journalctl -u blixard-adopted@Old_disks"), lambda text: undo in text)
    assert "disks is declared in the cluster" in beta.fail(f"{undo} 2>&1")

with subtest("a manifest of its host counts before it is submitted"):
    alpha.succeed("blixard vm rm disks --yes", timeout=MAX_WAIT)
    wait_until_gone([alpha, beta], "disks-0", [])
    spec = {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 96}
    beta.succeed(
        f"echo '{json.dumps(manifest(beta) | {'vms': {'disks': spec}})}' > /run/next.json",
        "sed s,/etc/blixard/manifest.json,/run/next.json, /etc/blixard/config.toml > /run/next.toml",
    )
    assert "disks is declared in the cluster" in beta.fail(f"{undo} --config /run/next.toml 2>&1")

with subtest("the old VM starts once the adoption is undone"):
    beta.succeed(undo, "systemctl start microvm@Old_disks")
    assert wait_for("the old guest to begin", lambda: asked("began"), lambda number: number >= 0) == last
    assert "has not been adopted" in beta.fail(f"{undo} 2>&1")
