"""A VM's disk IO is recorded across an agent restart and a move, and a limit applies without a restart."""

import re

time_limit(400)
hosts = [alpha, beta]
LIMIT_IOPS = 2
# The guest is a boot sector that rewrites a sector of its disk at each timer tick, 18 times per second.
CODE = bytes.fromhex(
    "31c0 8ed8 fb"  # xor ax, ax; mov ds, ax; sti
    "be207c b80043 b280 cd13"  # next: mov si, request; mov ax, 0x4300; mov dl, 0x80; int 0x13
    "f4 ebf3"  # hlt; jmp next
)
REQUEST = bytes.fromhex("1000 0100 007c 0000 08")
BOOT_SECTOR = (CODE.ljust(32, b"\0") + REQUEST).ljust(510, b"\0") + b"\x55\xaa"
OCTAL = "".join(f"\\{byte:03o}" for byte in BOOT_SECTOR)
RUN = (
    f"printf '{OCTAL}' > scratch.img; truncate -s 1M scratch.img\n"
    "exec /usr/bin/qemu-system-x86_64 -accel tcg,tb-size=8 -m 16 -nodefaults -display none -qmp unix:busy.sock,server,nowait"
    " -drive id=vda,format=raw,file=scratch.img,if=none -device virtio-blk-pci,drive=vda"
)


def page(host, path):
    curl = "curl --silent --show-error --fail --http2-prior-knowledge --unix-socket /run/blixard/api.sock"
    code, body = host.execute(f"{curl} 'http://agent/page/{path}'")
    return json.loads(body) if code == 0 else {}


def operations():
    return page(beta, "usage").get("instances", {}).get("busy-0", {}).get("disk_operations_per_second") or 0


def history(path="instances/busy-0"):
    return page(beta, f"{path}/usage?range=hour").get("samples", [])


def declare(**settings):
    vm = {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 16, "kvm": False}
    apply(alpha, {"version": 1, "vms": {"busy": vm | {"stopTimeoutSeconds": 1, "migration": {"live": "never"}} | settings}})


with subtest("the usage names the VM that writes"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    alpha.succeed("blixard node cordon beta")
    [runner, _] = [add_stand_in_runner(host, "busy", "qemu", RUN) for host in hosts]
    declare()
    wait_for("disk IO", operations, lambda seen: seen > 2 * LIMIT_IOPS, timeout=2 * MAX_WAIT)
    scrape = alpha.succeed("curl -sf http://localhost:7422/metrics")
    assert re.search(r'^blixard_vm_disk_operations_total\{vm="busy".* [1-9]', scrape, re.MULTILINE), scrape
    assert history("hosts/alpha")[-1]["cpus"] > 0

with subtest("a limit applies without a restart, and can be lifted"):
    qemu = process(alpha, "busy-0")
    since = row(status(beta)["vms"], "instance", "busy-0")["since"]
    declare(diskLimits={"iops": LIMIT_IOPS})
    wait_for("the limit", operations, lambda seen: 0 < seen <= 1.25 * LIMIT_IOPS, timeout=2 * MAX_WAIT)
    declare()
    wait_for("the full rate", operations, lambda seen: seen > 2 * LIMIT_IOPS, timeout=2 * MAX_WAIT)
    assert process(alpha, "busy-0") == qemu
    wait_for("its age", lambda: row(status(beta)["vms"], "instance", "busy-0")["since"],
             lambda seen: 0 <= since - seen < 1000 * MAX_WAIT)

with subtest("the history outlives the agent, and follows the VM to another host"):
    before = history()
    alpha.succeed("systemctl restart blixard")
    wait_for_cluster(hosts, servers=1)
    alpha.succeed("blixard node uncordon beta")
    alpha.succeed("blixard vm move busy-0 --to beta --yes", timeout=MAX_WAIT)
    moved_at = 1000 * int(beta.succeed("date +%s"))
    after = wait_for("a sample from beta", history, lambda seen: seen and seen[-1]["at"] > moved_at)
    assert len(before) > 2 and after[:len(before)] == before, (before, after)
