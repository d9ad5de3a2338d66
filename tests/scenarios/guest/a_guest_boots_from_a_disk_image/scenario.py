"""The module's runner for a disk image: seeding, cloud-init's disk, UEFI variables, the display, and a reseed.

The guest is only the UEFI shell, which starts in seconds. `a_debian_image_fails_over` has an operating system.
"""

from browser import Browser, expect, open_display
from image_vms import image_manifest, uefi_shell

hosts = [alpha, beta]
VM = "firmware-0"
DISK = f"/var/lib/blixard/vms/{VM}/root.img"
VARIABLE = "Note -guid 3c1f0c4e-7a52-4d0b-9a36-5b1d7c2e8f10"


def make_source(name):
    """Creates a compressed qcow2 image of 2 MiB on each host, whose second MiB starts with its name."""
    for host in hosts:
        host.succeed("cd /srv; truncate -s 2M raw; echo ,, | sfdisk -q raw",
                     f"cd /srv; echo {name} | dd of=raw bs=1M seek=1 conv=notrunc",
                     f"cd /srv; qemu-img convert -O qcow2 raw {name}; xz {name}; chmod 644 {name}.xz")
    return f"/srv/{name}.xz"


def declaration(source):
    wanted = image_manifest(hosts, {"firmware": source})
    wanted["vms"]["firmware"] = wanted["vms"]["firmware"] | {"minHealthySeconds": 0}
    return wanted


def label(host, disk=DISK):
    return host.succeed(f"dd if={disk} bs=1M skip=1 count=1 status=none | tr -d '\\0'").strip()


with subtest("a truncated source leaves no volume, and the log names the cause"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    first = make_source("first")
    for host in hosts:
        host.succeed(f"head -c -40 {first} > /srv/truncated; chmod 644 /srv/truncated")
    apply(alpha, declaration("/srv/truncated"))
    alpha.wait_until_succeeds(f"blixard logs {VM} | grep 'cannot create root.img.*truncated or damaged'")
    for host in hosts:
        host.fail(f"ls /var/lib/blixard/vms/{VM}/*.img")

with subtest("the source seeds a volume of the declared size, and the guest reads its address"):
    apply(alpha, declaration(first))
    primary, standby = wait_until_in_sync(hosts, VM)
    assert (label(primary), primary.succeed(f"stat -c %s {DISK}").strip()) == ("first", str(16 << 20))
    (address,) = row(status(alpha)["vms"], "instance", VM)["addresses"]
    # The firmware connects only the disks that it boots from.
    config = uefi_shell(alpha, VM, "connect -r", "map -r", r"type fs0:\network-config")
    assert f'"addresses":["{address}/24"]' in config.replace("\n", ""), config
    assert "root.img" in wait_for_problem(alpha, "boot-loader-missing")["message"]

with subtest("the firmware's variables follow a live migration, and the copy stays in sync"):
    uefi_shell(alpha, VM, f'setvar {VARIABLE} -nv -bs ="kept"')
    migrate(alpha, VM, standby)
    assert wait_until_in_sync(hosts, VM) == (standby, primary)
    primary, standby = standby, primary
    alpha.succeed("blixard volume verify firmware --standby", timeout=MAX_WAIT)

with subtest("the display is on a private socket and in the web UI, for operators only"):
    standby.succeed("systemd-run --unit vnc blixard vnc firmware --listen /run/screen")
    standby.wait_until_succeeds("socat -T 1 -u UNIX:/run/screen - | grep '^RFB 003'")
    assert standby.succeed("stat -c %a /run/screen; systemctl stop vnc; test ! -e /run/screen").strip() == "700"
    assert {line.split()[3].rpartition(":")[2][:2] for line in primary.succeed("ss -Hltn").splitlines()} == {"74"}
    identities = {role: alpha.succeed(f"cd /run; blixard user add {role} --role {role} > /dev/null; cat {role}.pem")
                  for role in ("viewer", "operator")}
    assert "operator" in alpha.fail("blixard --identity /run/viewer.pem --host 192.168.1.1 vnc firmware 2>&1")
    network.attach_rig()
    browser = Browser()
    page = browser.sign_in("https://192.168.1.1:7421", identities["operator"])
    screen = open_display(page, VM)
    screen.click()
    page.keyboard.type("set typed 7\n", delay=50)
    wait_for("the keys to arrive", lambda: uefi_shell(alpha, VM, "set typed"), lambda output: "typed = 7" in output)
    page.get_by_role("button", name="Close display").click()
    expect(screen).to_have_count(0)
    assert browser.errors == [], browser.errors

with subtest("a changed source keeps the guest and the volume, until a reseed sets that aside"):
    changed = declaration(make_source("second"))
    alpha.succeed(f"cat > /run/changed.json <<'END'\n{json.dumps(changed)}\nEND")
    plan = " ".join(alpha.execute("blixard plan /run/changed.json")[1].split())
    assert "keeps its data until you run `blixard volume reseed`" in plan, plan
    before = process(primary, VM)
    apply(alpha, changed)
    wait_for("the update", lambda: status(alpha)["updates"], [].__eq__)
    assert (label(primary), process(primary, VM)) == ("first", before)
    standby.succeed("blixard volume reseed firmware --restart --yes", timeout=MAX_WAIT)
    assert (label(primary), label(primary, f"/var/lib/blixard/vms/{VM}.given-up-1/root.img")) == ("second", "first")
    wait_until_in_sync(hosts, VM)
    assert "6B 65 70 74" in uefi_shell(alpha, VM, f"setvar {VARIABLE}")
