"""Every code block of the README and the docs that has a `blixard` command runs against a cluster, and succeeds.

A block runs as root on alpha, in a cluster of alpha, beta and gamma with the VM `web`. One that needs more has a function
marked with `@prepares`. One that cannot run here is listed in `COVERED_ELSEWHERE`. The VMs are shell scripts.
"""

import re
import shlex
import subprocess
import textwrap
from typing import NamedTuple

from install import TESTS

REPOSITORY = TESTS.parent
HERE = TESTS / "scenarios/docs/the_docs_examples_run"
HOME = "/root/examples"
SECRET = "/var/lib/secrets/blixard"  # as in the template
OWN_SCENARIO = "docs/tutorials/getting-started.md"  # getting_started_works_as_written
# A command → what this cluster lacks for it, and the test that runs the command instead.
COVERED_ELSEWHERE = {
    " --boot": ("a guest with a volume", "tests/scenarios/storage/a_copy_opens_a_backup/scenario.py"),
    " --rehearse": ("a guest with a volume", "tests/scenarios/storage/a_copy_rehearses_an_update/scenario.py"),
    " --whole-disk": ("a disk with partitions", "tests/scenarios/images/an_imported_disk_and_an_installer_boot/scenario.py"),
    "api.blixard.invalid": ("a gRPC client", "tests/scenarios/security/a_stock_grpc_client_calls_the_api/scenario.py"),
    "blixard agent": ("systemd starts the agents", "tests/rendered/units/blixard.service"),
    "blixard console": ("a guest with a shell", "tests/scenarios/guest/a_vm_is_reached_from_any_host/scenario.py"),
    "blixard cp": ("a guest with an SFTP server", "agent/tests/cli/cp.rs"),
    "blixard ssh": ("a guest with an SSH server", "tests/scenarios/guest/a_vm_is_reached_from_any_host/scenario.py"),
    "blixard vnc": ("a display", "tests/scenarios/guest/a_guest_boots_from_a_disk_image/scenario.py"),
    "check-image": ("a disk image", "agent/tests/cli/check.rs"),
    "cluster resume": ("a fifth host", "tests/scenarios/failover/many_hosts_lost_at_once_wait_for_a_person/scenario.py"),
    "cluster shutdown": ("hosts to spare", "tests/scenarios/maintenance/a_cluster_shuts_down_and_starts_again/scenario.py"),
    "manifest accept": ("a host with an older manifest", "tests/scenarios/cluster/an_old_manifest_is_held/scenario.py"),
    "node reboot": ("time for reboots", "tests/scenarios/maintenance/all_hosts_reboot_in_turn/scenario.py"),
    "node remove": ("a host to spare", "tests/scenarios/storage/a_vm_moves_with_its_volumes/scenario.py"),
    "notify test": ("a target", "tests/scenarios/observability/an_operator_is_notified/scenario.py"),
    "rollout end": ("time for reboots", "tests/scenarios/maintenance/all_hosts_reboot_in_turn/scenario.py"),
    "rollout reboot": ("time for reboots", "tests/scenarios/maintenance/all_hosts_reboot_in_turn/scenario.py"),
    "rotate-secret": ("a next secret", "agent/daemon/tests/cluster/secrets.rs"),
    " --volumes": ("a failed update", "tests/scenarios/storage/volume_jobs_run_on_any_host/scenario.py"),
    "volume accept-copy": ("a lost host and a standby", "agent/tests/cli/copies.rs"),
    "volume cancel": ("a running job", "tests/scenarios/storage/volume_jobs_run_on_any_host/scenario.py"),
    "volume delete-saved-files": ("a removed guest", "tests/scenarios/storage/saved_files_outlive_their_vm/scenario.py"),
    "volume prune": ("a restic repository", "tests/scenarios/storage/hosts_share_a_restic_repository/scenario.py"),
    "volume reseed": ("a disk image", "tests/scenarios/guest/a_guest_boots_from_a_disk_image/scenario.py"),
    "volume restore-copy": ("two versions", "tests/scenarios/storage/a_replicated_vm_survives_its_host/scenario.py"),
    "vm adopt": ("a VM of microvm.nix", "tests/scenarios/storage/a_vm_of_microvm_nix_moves_in/scenario.py"),
    "vm exec": ("a guest with an SSH server", "tests/scenarios/guest/a_vm_is_reached_from_any_host/scenario.py"),
    "vm history": ("a guest with a volume", "tests/scenarios/storage/a_vm_returns_to_any_hour/scenario.py"),
    "vm try": ("a guest with a volume", "tests/scenarios/storage/a_copy_rehearses_an_update/scenario.py"),
}
HINT = f"Fix the example. If it is right and needs more than this cluster has, see {HERE.relative_to(REPOSITORY)}."

time_limit(400)
hosts = [alpha, beta, gamma]
failures, preparations = [], []


class Block(NamedTuple):
    place: str
    text: str

    def replace(self, old, new):
        return Block(self.place, self.text.replace(old, new))

    def lines(self):
        """For a block that lists alternatives."""
        return [Block(self.place, line) for line in self.text.splitlines()]


def find_blocks():
    """Returns the shell blocks that have a `blixard` command, each text once. A usage line is no example."""
    blocks = {}
    for page in [REPOSITORY / "README.md", *sorted(REPOSITORY.glob("docs/*/*.md"))]:
        name, content = str(page.relative_to(REPOSITORY)), page.read_text()
        for found in re.finditer(r"^ *```(\w*)\n(.*?)^ *```$", content, re.MULTILINE | re.DOTALL):
            text, line = textwrap.dedent(found[2]), content.count("\n", 0, found.start(2)) + 1
            has_command = re.search(r"(?<!-u )\bblixard +[a-z-]", text) and not re.search(r"\[OPTIONS]|<[A-Z_]+>", text)
            if found[1] in ("", "sh", "bash") and has_command and name != OWN_SCENARIO:
                blocks.setdefault(text, Block(f"{name}:{line}", text))
    return list(blocks.values())


def record(block, result):
    code, output = result
    if code != 0:
        failures.append(f"{block.place}: exit status {code}\n{textwrap.indent(block.text.strip(), '  $ ')}\n{output}")


def run(block, host=alpha):
    """Runs a block. A command that asks for confirmation gets the cluster's name."""
    text = re.sub(r"\bHOST\b", "alpha", re.sub(r"\bVM\b", "web", re.sub(r"/nix/store/…\S*", spare, block.text)))
    script = shlex.quote(f"source /root/stand-ins.sh\n{text}")
    command = f"cd {HOME}; JOB_RUNNER={job} bash -euo pipefail -c {script} 2>&1 <<< {cluster['id']}"
    record(block, host.execute(command, timeout=MAX_WAIT))


def prepares(*texts):
    """The function runs each block that has one of `texts`. These run after all others, in the order of this file."""
    return lambda function: preparations.append((texts, function))


def add_runner(name, script="echo booted; exec tail --follow /dev/null"):
    for host in hosts:
        program = f"/run/{name}/bin/microvm-run"
        host.succeed(f"printf '#!/bin/sh\\n%s\\n' {shlex.quote(script)} | install -D /dev/stdin {program}")
        runner = host.succeed(f"nix-store --add /run/{name}").strip()
    return runner


def declare_web(runner):
    web = {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False,
           "minHealthySeconds": 0}
    apply(alpha, manifest(alpha) | {"vms": {"web": web}})
    alpha.succeed(f"cp /run/wanted.json {HOME}/manifest.json")
    wait_for_rollout()


def wait_for_rollout():
    wait_for("the update to end", lambda: status(alpha)["updates"],
             lambda seen: all(it["state"] == "returned" for it in seen))


def create_vm(name, options="--disk 32M"):
    alpha.succeed(f"blixard vm create {name} --runner {add_runner(name)} --vcpus 1 --memory 32 --no-kvm {options}")
    wait_for_state(alpha, f"{name}-0", "running")


def reset():
    """Undoes what an example may have left: a stopped VM, a cordoned host."""
    seen = status(alpha)
    for node in seen["nodes"]:
        if node["availability"] != "active":
            alpha.succeed(f"blixard node uncordon {node['name']}")
    if row(seen["vms"], "instance", "web-0")["state"] != "running":
        alpha.succeed("blixard vm start web")
        wait_for_state(alpha, "web-0", "running")


def leave_cluster(host):
    host.succeed("systemctl stop blixard", "rm -rf /var/lib/blixard/raft*")


@prepares("cluster transfer-leader")
def _(block):
    """A transfer to the current leader is refused, and the first line may choose beta."""
    for line in block.lines():
        if wait_for_cluster(hosts)["leader"] == "beta":
            alpha.succeed("blixard cluster transfer-leader alpha")
        run(line)


@prepares("task-7")
def _(block):
    name = run_task(alpha, "tail --follow /dev/null" if "task cancel" in block.text else "true")
    wait_for_task(alpha, name, "running" if "task cancel" in block.text else "done")
    run(block.replace("task-7", name))


@prepares("token revoke")
def _(block):
    alpha.succeed("blixard token create")
    run(block.replace("3f9a1c2e7b40d865", json.loads(alpha.succeed("blixard token ls --json"))["tokens"][-1]["id"]))


@prepares("db-0.given-up-1")
def _(block):
    alpha.succeed("mkdir -p /var/lib/blixard/vms/db-0.given-up-1")
    run(block)


@prepares("check-manifest result/")
def _(block):
    run(Block(block.place, f"nixos-rebuild build\n{block.text}"))


@prepares("blixard check-fit")
def _(block):
    size = {"system": "x86_64-linux", "cpus": 2, "memoryMiB": 2048, "diskMiB": 4096}
    for host in hosts:
        alpha.copy_from_host(host.path("/etc/blixard/config.toml"), f"{HOME}/{host.name}.toml")
    entries = json.dumps([size | {"config": f"{host.name}.toml"} for host in hosts])
    alpha.succeed(f"echo {shlex.quote(entries)} > {HOME}/hosts.json")
    run(block)


@prepares("what-if lose beta gamma")
def _(block):
    """The loss of two of the three servers ends the quorum, for which the exit status is 1."""
    for line in block.lines():
        run(Block(line.place, f"({line.text} || true) | grep 'loses its quorum'") if "beta gamma" in line.text else line)


@prepares("vm rm scratch")
def _(block):
    if "vm create" not in block.text:
        wait_until_gone([alpha], "scratch-0", ["web-0"])
        # Its volumes would stay on whichever host it gets, and prevent the replacement of that host.
        create_vm("scratch", options="")
    run(block)


@prepares("vm reach", "vm firewall")
def _(block):
    run(block.replace("app-1", "web-0").replace("app", "web").replace("db", "web"))


@prepares("vm resume")
def _(block):
    if "vm pause" not in block.text:
        alpha.succeed("blixard vm pause web-0")
    run(block)


@prepares("vm move web-0 --to beta")
def _(block):
    # The other lines need volumes and a move in progress; a_vm_moves_with_its_volumes runs them.
    for line in [line for line in block.lines() if "web-0" in line.text]:
        if wait_for_state(alpha, "web-0", "running")["node"] == "beta":
            alpha.succeed("blixard vm move web-0 --to gamma", timeout=MAX_WAIT)
        run(line)


@prepares("vm rollback web", "vm update web", "manifest rollback")
def _(block):
    declare_web(add_runner("web"))
    declare_web(add_runner("web-next"))
    if "vm update" in block.text:
        alpha.succeed("blixard vm rollback web")
        wait_for_rollout()
    run(block)
    wait_for_rollout()


@prepares("--host alpha")
def _(block):
    alpha.succeed(f"cd {HOME}; rm -f oncall.pem; blixard user rm oncall || true; blixard user add oncall --role operator")
    run(block)


@prepares("user rm ann")
def _(block):
    # An example of the command-line reference has added that user by now.
    run(block)


@prepares("rotate-ca")
def _(block):
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "365",
         "-subj", "/CN=example", "-addext", "basicConstraints=critical,CA:TRUE", "-addext", "keyUsage=keyCertSign",
         "-out", "ca.pem", "-keyout", "ca.key"],
        cwd=alpha.path(HOME), check=True, capture_output=True,
    )
    for line in block.lines():
        run(line)
        wait_for_health(alpha)


@prepares("volume import db")
def _(block):
    alpha.succeed(
        f"cd {HOME}; mkdir -p /dev/pve; truncate --size 4M /dev/pve/vm-101-disk-0 logs.img db.raw",
        f"cd {HOME}; echo 'start=2048, size=4096' | sfdisk --quiet db.raw; qemu-img convert -O qcow2 db.raw db.qcow2",
    )
    for line in block.lines():
        if "--image" not in line.text:
            alpha.succeed("rm -f /var/lib/blixard/vms/db-0/data.img")
        run(line)


@prepares("blixard volume backup", "blixard volume verify")
def _(block):
    if not row(status(alpha)["vms"], "instance", "db-0"):
        create_vm("db")
    alpha.succeed("mkdir -p /mnt/backup")
    if "volume backup " not in block.text:
        alpha.succeed("blixard volume backup db")
    # db has no standby here; agent/tests/cli/copies.rs verifies one.
    run(block.replace("--target restic", "--target directory").replace(" --standby", ""))


@prepares("volume extract")
def _(block):
    alpha.succeed("rm -f /var/tmp/data.img")
    run(block.replace("2026-12-21T02-00-05Z", alpha.succeed("ls /mnt/backup/db-0").split()[-1]))


@prepares("volume restore")
def _(block):
    for line in block.replace("--on beta", "--on alpha").lines():
        run(line.replace("2026-12-21T02-00-05Z", alpha.succeed("ls /mnt/backup/db-0").split()[-1]))


@prepares("--as staging --replace")
def _(block):
    alpha.succeed("blixard volume restore db --as staging")
    create_vm("staging")
    assert "blixard vm stop staging" in alpha.fail("blixard volume restore db --as staging --replace 2>&1")
    run(block)
    wait_for_state(alpha, "staging-0", "running")
    alpha.succeed("test -e /var/lib/blixard/vms/staging-0.given-up-1/data.img", "blixard vm rm staging")


@prepares("volume snapshot", "volume rollback", "volume delete-snapshot")
def _(block):
    alpha.succeed("rm -rf /var/lib/blixard/vms/.snapshots")
    if "volume snapshot db before-migration" not in block.text:
        alpha.succeed("blixard volume snapshot db before-migration")
    run(block)


@prepares("vm move db --to beta")
def _(block):
    alpha.succeed("blixard vm start db")
    wait_for_state(alpha, "db-0", "running")
    run(block)
    assert wait_for_state(alpha, "db-0", "running")["node"] == "beta"
    beta.succeed("test -s /var/lib/blixard/vms/db-0/data.img")


@prepares("blixard restore", "blixard cluster restore")
def _(block):
    backup = "/var/backup/blixard-2026-12-01"
    alpha.succeed(f"test -e {HOME}/for-delta || blixard backup {HOME}/for-delta")
    leave_cluster(delta)
    delta.copy_from_host(alpha.path(f"{HOME}/for-delta"), backup)
    run(block.replace("FILE", backup).replace("SECRET", SECRET), delta)
    leave_cluster(delta)


@prepares("confirm-dead gamma")
def _(block):
    leave_cluster(gamma)
    gamma.crash()
    wait_for("gamma to be fenced", lambda: row(status(alpha)["nodes"], "name", "gamma")["lease"], lambda it: it == "fenced")
    run(block)


@prepares("node replace gamma")
def _(block):
    gamma.start()
    wait_for("gamma to wait", lambda: status(gamma).get("unreachable", ""), lambda said: "node replace" in said)
    run(block)


@prepares("cluster recover")
def _(block):
    for host in [beta, gamma]:
        host.succeed("systemctl stop blixard")
    run(block.replace("FILE", SECRET))


@prepares("cluster rejoin")
def _(block):
    run(block, beta)


with subtest("each example runs here, or in the test that is named for it"):
    blocks = find_blocks()
    for command, (_, test) in COVERED_ELSEWHERE.items():
        assert any(command in block.text for block in blocks), f"no example has `{command}`: remove it from the list"
        assert re.search(command.replace("-", "."), (REPOSITORY / test).read_text()), f"{test} has no `{command}`"
    blocks = [block for block in blocks if not any(command in block.text for command in COVERED_ELSEWHERE)]
    prepared = []
    for texts, function in preparations:
        own = [block for block in blocks if any(text in block.text for text in texts)]
        assert own, f"no example has any of {texts}: change or remove the function that prepares for them"
        blocks = [block for block in blocks if block not in own]
        prepared += [(block, function) for block in own]

with subtest("a cluster of three hosts runs web"):
    # delta's agent must not join.
    delta.root.joinpath("etc/systemd/system/multi-user.target.wants/blixard.service").unlink()
    start_all()
    for host in machines:
        host.succeed(f"mkdir -p {HOME} /var/backup", f"install -D -m 600 /etc/blixard/cluster-secret {SECRET}")
        host.copy_from_host(str(HERE / "stand-ins.sh"), "/root/stand-ins.sh")
    cluster = wait_for_cluster(hosts)
    spare, job = add_runner("spare"), add_runner("job", "echo done")
    declare_web(add_runner("web"))
    wait_for_health(alpha)

try:
    with subtest(f"{len(blocks)} blocks that need nothing else"):
        for block in blocks:
            run(block)
            reset()
    for block, function in prepared:
        with subtest(block.place):
            function(block)
finally:
    # An example that fails may be the reason why a later preparation does.
    assert not failures, "\n".join([f"{len(failures)} examples fail:\n", *failures, HINT])
