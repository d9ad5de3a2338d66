"""A volume grows with its declaration, a smaller size or another name loses nothing, and the plan shows each change."""

HOME = "/var/lib/blixard/vms/db-0"
# A stand-in guest. It creates a missing image as microvm.nix does, and records the size and first word that it finds.
RUNNER = r"""#!/bin/sh
if [ ! -e '{image}' ]; then truncate -s {size}M '{image}'; echo empty | dd of='{image}' conv=notrunc; fi
echo $(($(stat -c %s '{image}') >> 20)) $(head -n 1 '{image}') > found
exec tail -f /dev/null
"""


def declaration(image, size):
    volume = {"image": image, "sizeMiB": size, "autoCreate": True, "autoResize": True, "mountPoint": "/var"}
    runner = alpha.succeed(
        "mkdir -p /tmp/db/bin /tmp/db/share/microvm",
        f"cat > /tmp/db/bin/microvm-run <<'END'\n{RUNNER.format(image=image, size=size)}END",
        f"echo '#: volume {json.dumps(volume)}' > /tmp/db/bin/blixard-volumes",
        "cd /tmp/db/bin && echo '#!/bin/sh\nkill $MAINPID' > microvm-shutdown && chmod +x *",
        "nix-store --add /tmp/db",
    ).strip()
    vm = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False, "minHealthySeconds": 0}
    return {"version": 1, "vms": {"db": vm | {"runners": [runner], "diskMiB": size}}}


def change(image, size, planned):
    wanted = declaration(image, size)
    plan = alpha.succeed(f"rm -f {HOME}/found; echo '{json.dumps(wanted)}' > /run/next.json", "blixard plan /run/next.json")
    assert planned in plan, plan
    apply(alpha, wanted)


def found():
    return alpha.wait_until_succeeds(f"grep . {HOME}/found").strip()


def wait_for_status(text):
    return wait_for(text, lambda: json.dumps(status(alpha)), lambda said: text in said)


def wait_for_taken_disk(mib):
    wait_for(f"{mib} MiB taken", lambda: status(alpha)["nodes"][0]["diskMiB"],
             lambda disk: disk["total"] - disk["free"] == mib)


start_all()
wait_for_cluster([alpha])
change("data", 8, "new instance")
assert found() == "8 empty"
alpha.succeed(f"echo customers | dd of={HOME}/data conv=notrunc")

with subtest("a larger size grows the image"):
    change("data", 32, "volume data grows from 8 to 32 MiB")
    assert found() == "32 customers"

with subtest("the hinted restart grows an image that is too small"):
    # The image is replaced, because the same file counts as truncated once the host has recorded its length.
    alpha.succeed(f"cd {HOME}; rm found; cp -p data ../smaller; truncate -s 8M ../smaller; mv ../smaller data")
    follow_hint(alpha, wait_for_problem(alpha, "volume-too-small"), "vm restart")
    assert found() == "32 customers"

with subtest("another name waits for the file, and the command in the hint is all that it takes"):
    change("postgres", 32, "volume data is renamed to postgres")
    hint = f"mv {HOME}/data {HOME}/postgres"
    wait_for_status(hint)
    alpha.succeed(f"test ! -e {HOME}/postgres", hint)
    assert found() == "32 customers"

with subtest("a smaller size, planned while the VM is stopped, leaves the image, which placement still counts"):
    alpha.succeed("blixard vm stop db", timeout=MAX_WAIT)
    wait_for_state(alpha, "db-0", "stopped")
    change("postgres", 16, "an image is never shrunk")
    wait_for_taken_disk(32)
    alpha.succeed("blixard vm start db", timeout=MAX_WAIT)
    assert found() == "32 customers"
    wait_for_status("has 32 MiB, but is declared with 16 MiB")
    wait_for_taken_disk(32)
    assert status(alpha)["problems"] == []
