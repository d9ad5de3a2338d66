"""Records what a release stores. agent/tests/released/README.md describes the command and the result."""
# The hosts and the names in tests/prelude.py are predefined.
# ruff: noqa: F821

import json
import os
import shutil
from pathlib import Path

import rendered_files
import services
import tunnels
from image import put
from image_vms import edited, image_manifest, write
from machine import Machine
from networking.frames import arp
from stand_ins import StandIn

OUTPUT = Path(os.environ["BLIXARD_FIXTURES"])
DATA = "/var/lib/blixard"
PUBLIC = "203.0.113.10"
# The rig runs in the root of the checkout.
DECLARED = Path("apps/declared.sh").read_text()
# Puts a proxy between the job of a test copy and its sandbox, which records both directions.
TRIAL_PROXY = """#!/bin/sh
PATH=/usr/bin
cd "/run/blixard/volume-jobs/$1.trial" && mv job.sock real.sock
systemd-run --same-dir socat -r /run/plan.json -R /run/reports.jsonl UNIX-CONNECT:real.sock UNIX-LISTEN:job.sock
until grep -q '00010000 .* job.sock$' /proc/1/net/unix; do :; done
"""
hosts = [alpha, beta, gamma]
time_limit(600)


def export(host: Machine, command: str) -> None:
    """Runs a command in an empty directory of the host, and copies what it leaves there."""
    host.succeed(f"rm -rf /export && mkdir /export && cd /export && {command}")
    shutil.copytree(host.root / "export", OUTPUT, dirs_exist_ok=True)


def export_run_directory(host: Machine, name: str) -> None:
    """Copies the files that the host's processes exchange, without keys."""
    files = "find vms relay network network-status.json -type f ! -name '*.login' ! -name identity.json"
    export(host, f"mkdir -p run/{name} && cd /run/blixard && cp --parents $({files}) /export/run/{name}")


def export_network_files(host: Machine, name: str) -> None:
    export(host, f"mkdir -p run/{name} && cp -r /run/blixard/network /run/blixard/network-status.json run/{name}")


def enable_incremental_backups() -> None:
    """Gives the hosts a backup directory, before they boot."""
    unit = "blixard-volume-job-directory@.service"
    text = rendered_files.load("a_copy_rehearses_an_update")["alpha"].units[unit]
    for host in hosts:
        put(host.root / "etc/systemd/system" / unit, text.replace("/srv/backup", "/srv/incremental"))
        (host.root / "srv/incremental").mkdir(parents=True)
        with (host.root / "etc/blixard/config.toml").open("a") as config:
            config.write('\n[backups]\ndirectory = "/srv/incremental"\nincremental = true\n')


def enable_private_networks() -> None:
    """Gives the hosts the units that `tunnel.enable` and `providerAddresses` render, before they boot."""
    rendered = rendered_files.load("a_public_address_follows_its_vm")
    # The other hosts report a missing credential.
    put(beta.root / "etc/provider-token", "token")
    put(beta.root / "opt/route", "#!/bin/sh\n", 0o555)
    for host in hosts:
        for name, text in rendered[host.name].units.items():
            (host.root / "etc/systemd/system" / name).write_text(text)
    tunnels.prepare(hosts)
    services.prepare(hosts)


def runner(name: str, script: str = "true") -> str:
    run = f"{script}; exec tail -f /dev/null"
    paths = [add_stand_in_runner(host, f"microvm-qemu-{name}", "qemu", run, 'kill "$MAINPID"') for host in hosts]
    return paths[0]


def fill_volume(host: Machine, letter: str, mib: int) -> None:
    """Stops mail, fills the start of its first volume, and starts it."""
    host.succeed("blixard vm stop mail --wait")
    standby = next(other for other in [alpha, beta] if other is not host)
    standby.wait_until_succeeds(f"grep -q Sealed {DATA}/vms/.standby/mail-0/copy.json", timeout=MAX_WAIT)
    host.succeed(f"head -c {mib}M /dev/zero | tr '\\0' {letter} | dd of={DATA}/vms/mail-0/disk0.img conv=notrunc")
    host.succeed("blixard vm start mail --wait")


def record_trial(host: Machine, command: str, name: str) -> None:
    """Runs a command that boots one test copy, and exports the messages between its job and its sandbox."""
    host.succeed(command, timeout=MAX_WAIT)
    export(host, f"mkdir {name} && mv /run/plan.json /run/reports.jsonl {name}")


def run_declared(host: Machine, *arguments: str) -> str:
    """Runs a step of `deploy --vm` on the host."""
    return host.succeed(shlex.join(["sh", "-euc", DECLARED, "declared.sh", *arguments]), timeout=MAX_WAIT).strip()


def update_qemu(images: dict[str, object], name: str) -> None:
    """Gives the runners of these disk images another path of QEMU, as an update of nixpkgs does."""
    qemu = "/usr/bin/qemu-system-x86_64"
    for host in hosts:
        host.succeed(f"ln -s {qemu} /srv/qemu-system-{name}")
    wanted["vms"] |= edited(hosts, images, f"s|{qemu}|/srv/qemu-system-{name}|")["vms"]
    apply(alpha, wanted)
    wait_for("the update", lambda: row(status(alpha)["updates"], "vm", "seeded"), lambda update: not update)
    wait_for_problem(alpha, "hypervisor-outdated")
    wait_until_in_sync(hosts, "seeded-0")


with subtest("VMs, tasks, users and refusals"):
    for host in hosts:
        config = host.root / "etc/blixard/config.toml"
        text = config.read_text().replace("[resources]\n", "[resources]\ncpu_overcommit = 4\n")
        text = text.replace("memory_mib = 2048", "memory_mib = 4096")
        # Nothing listens there, so the messages stay in the queue.
        hook = 'delay_seconds = 0\n[notifications.targets.hook.webhook]\nurl = "http://127.0.0.1:1/"'
        config.write_text(f"{text}\n[relay]\nbandwidth_mib = 2\n[notifications]\n{hook}\n")
    enable_private_networks()
    enable_incremental_backups()
    start_all()
    wait_for_cluster(hosts)
    # An image counts as a volume once it has been written to.
    writes = [f"dd if=/dev/zero of={DATA}/vms/mail-0/disk{disk}.img count=8 conv=notrunc,fsync" for disk in range(2)]
    wait_for_vm(hosts, "mail-0").succeed(*writes)
    # The hosts' manifest then outlasts the 256 that are listed, and the first of these do not.
    numbered = manifest(alpha)
    for number in range(256):
        numbered["cluster"]["replaceServersAfterSeconds"] = 1000 + number
        apply(alpha, numbered)
    small = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False}
    rules = {"antiAffinity": ["web"], "after": ["mail"], "afterTimeoutSeconds": 1}
    wanted = manifest(alpha)
    wanted["cluster"]["scheduling"] = {"preemption": True}
    wanted["vms"]["web"] = small | {"runners": [runner("web-0"), runner("web-1")], "placement": rules}
    wanted["vms"]["app"] = small | {"runners": [runner("app-0")], "updatePolicy": "manual", "stopTimeoutSeconds": 5}
    wanted["vms"]["mail"] |= {"diskLimits": {"iops": 5000}, "ready": f"http://{address('mail-0')}/", "probationSeconds": 1}
    apply(alpha, wanted)
    wait_for_state(alpha, "app-0", "running")
    wanted["vms"]["app"]["runners"] = [runner("app-next")]
    apply(alpha, wanted)
    source, target = wait_until_in_sync(hosts, "mail-0")
    for name in ["solo", "old"]:
        path = runner(name, "truncate -s 4M data.img")
        options = f"--vcpus 1 --memory 32 --disk 4 --no-kvm --host {source.name}"
        alpha.succeed(f"blixard vm create {name} --runner {path} {options}")
        wait_for_state(alpha, f"{name}-0", "running")
    alpha.succeed("blixard vm stop solo", "blixard vm rm old")
    crashing = row(status(alpha)["vms"], "instance", "web-0")
    named(hosts, crashing["node"]).succeed("systemctl kill --signal=KILL blixard-auto@web-0")
    alpha.succeed("blixard task run --memory 32 --wait -- /bin/true")
    alpha.fail("blixard task run --memory 32 --wait --timeout 1s -- /usr/bin/tail -f /dev/null")
    alpha.succeed("blixard user add oncall --role operator --out /tmp/oncall", "blixard token create")
    alpha.succeed("blixard user add tenant --role viewer --vm web --out /tmp/tenant", "blixard node cordon gamma")
    alpha.fail("blixard vm rm web")
    gamma.succeed("systemctl restart blixard.service")
    wait_for_cluster(hosts)

with subtest("a suspension, the usage history and undelivered notifications"):
    source.wait_for_file("/run/blixard/usage/host", timeout=MAX_WAIT)
    network.partition(*[[host.name] for host in hosts])
    wait_for("the suspension", lambda: is_suspended(source, "mail-0"), bool)
    source.wait_until_succeeds(f"grep -q no-leader {DATA}/notifications/host.json", timeout=MAX_WAIT)
    export(source, f"cp {DATA}/notifications/host.json notifications.json && cp /run/blixard/usage/host usage")
    network.heal()
    wait_for("its record", lambda: row(status(alpha)["vms"], "instance", "mail-0"), lambda vm: vm.get("suspensions"))
    source, target = wait_until_in_sync(hosts, "mail-0")

with subtest("a volume, its snapshot and its backup"):
    fill_volume(source, "A", 3)
    wait_until_in_sync(hosts, "mail-0")
    source.succeed("blixard volume snapshot mail released")
    source.succeed("mkdir /srv/backup", "blixard volume backup mail --to /srv/backup")
    export(source, f"tar -cSzf primary.tar.gz -C {DATA} vms -C /srv backup")

with subtest("the run directories during a live migration"):
    alpha.succeed(f"blixard vm move mail-0 --to {target.name} --live --bandwidth-mib 8 --no-wait")
    source.wait_until_succeeds("grep -q sent_bytes /run/blixard/relay/migrations/mail-0.json", timeout=MAX_WAIT)
    export_run_directory(source, "source")
    export_run_directory(target, "target")
    wait_for_vm([target], "mail-0")
    wait_for_no_migration(hosts, "mail-0")
    primary, standby = wait_until_in_sync(hosts, "mail-0")

with subtest("a standby copy in the middle of a resync"):
    # The guest writes, because an edit of the image would make the standby set its copy aside instead.
    standby.succeed("systemctl stop blixard-relay.socket blixard-relay.service")
    fill = "head -c 16777216 /dev/zero | tr '\\0' B | dd of=/dev/vda bs=1M conv=fsync"
    alpha.succeed(f"blixard ssh mail {shlex.quote(fill)}", timeout=MAX_WAIT)
    standby.succeed("systemctl start blixard-relay.socket")
    image = f"{DATA}/vms/.standby/mail-0/images/disk0.img"
    standby.wait_until_succeeds(f'[ "$(od -An -tc -j {3 << 20} -N 1 {image} | xargs)" = B ]', timeout=MAX_WAIT)
    standby.succeed("systemctl kill --signal=STOP blixard-relay.service", f"test -d {DATA}/vms/.standby/mail-0/undo")
    export(standby, f"tar -cSzf standby.tar.gz -C {DATA} vms/.standby")
    standby.succeed("systemctl kill --signal=CONT blixard-relay.service")
    wait_until_in_sync(hosts, "mail-0")

with subtest("incremental backups and their boot test"):
    alpha.succeed("blixard volume backup mail", timeout=MAX_WAIT)
    change = "head -c 1048576 /dev/zero | tr '\\0' C | dd of=/dev/vda bs=1M conv=fsync"
    alpha.succeed(f"blixard ssh mail {shlex.quote(change)}", timeout=MAX_WAIT)
    alpha.succeed("blixard volume backup mail", timeout=MAX_WAIT)
    put(primary.root / "opt/trial-proxy", TRIAL_PROXY, 0o555)
    drop_in = "/run/systemd/system/blixard-trial@.service.d/proxy.conf"
    primary.succeed(f"printf '[Service]\\nExecStartPre=+/opt/trial-proxy %%i\\n' | install -D -m 644 /dev/stdin {drop_in}")
    primary.succeed("systemctl daemon-reload")
    record_trial(primary, "blixard volume verify mail --boot", "boot-test")
    export(primary, "tar -cSzf incremental.tar.gz -C /srv incremental")

with subtest("a test copy, its messages, and the records of all jobs"):
    record_trial(primary, "blixard vm try mail true", "trial")
    primary.succeed("systemd-run --unit try sh -c 'exec blixard vm try mail tail -f /dev/null > /run/try.log 2>&1'")
    primary.wait_until_succeeds("grep 'the copy is ready' /run/try.log", timeout=MAX_WAIT)
    jobs = "run/jobs/volume-jobs"
    export(primary, f"mkdir -p {jobs} && cp /run/blixard/volume-jobs/*.{{job,cancel,renewed}} {jobs}")
    primary.succeed("systemctl kill --signal=INT try")
    primary.wait_until_fails("systemctl is-active 'blixard-trial@*'", timeout=MAX_WAIT)

with subtest("an orderly stop of a replicated VM's relays"):
    relay = "blixard-relay.socket blixard-relay.service"
    note = f"{DATA}/vms/.volumes/mail-0.json"
    record = f"{DATA}/vms/.standby/mail-0/copy.json"
    alpha.succeed("blixard vm stop mail --wait", timeout=MAX_WAIT)
    standby.wait_until_succeeds(f"grep -q Sealed {record}", timeout=MAX_WAIT)
    primary.succeed(f"systemctl stop {relay}", f"grep orderly_stop {note}")
    standby.succeed(f"systemctl stop {relay}", f"grep -F '\"closed\":{{' {record}")
    export(primary, f"mkdir stopped && cp {note} stopped/note.json")
    export(standby, f"mkdir stopped && cp {record} {DATA}/vms/.standby/mail-0/position stopped")
    for host in [primary, standby]:
        host.succeed("systemctl start blixard-relay.socket")
    alpha.succeed("blixard vm start mail --wait", timeout=MAX_WAIT)
    wait_until_in_sync(hosts, "mail-0")

with subtest("a disk image that cannot boot, its migration to another QEMU, and an equivalent runner"):
    for host in hosts:
        write(host, "/srv/disk", b"no boot loader")
        host.succeed("truncate -s 2M /srv/disk")
    images = image_manifest(hosts, {"seeded": "/srv/disk"})
    wanted["networks"] = images["networks"]
    wanted["vms"] |= images["vms"]
    apply(alpha, wanted)
    source, target = wait_until_in_sync(hosts, "seeded-0")
    update_qemu(images, "second")
    alpha.succeed("blixard vm move --outdated", timeout=MAX_WAIT)
    wait_for_no_migration(hosts, "seeded-0")
    update_qemu(images, "third")
    target.wait_for_file("/run/blixard/vms/seeded-0.image-faults", timeout=MAX_WAIT)
    export_run_directory(target, "image")

with subtest("a private network, services, a provider's address, firewalls and anti-spoofing"):
    shop = StandIn(hosts, "shop", "backend", host="alpha")
    client = StandIn(hosts, "client", "backend", host="beta")
    router = StandIn(hosts, "router", "default", host="alpha", router=True)
    post = StandIn(hosts, "post", "backend", host="beta")
    wanted["vms"] |= {guest.name: guest.spec for guest in [shop, client, router, post]}
    beta.succeed("ip route add default via 192.168.1.254")
    ports = [{"address": services.FLOATING, "port": 80, "guestPort": 80}, {"port": 8053, "guestPort": 53, "protocol": "udp"}]
    ports.append({"address": PUBLIC, "port": 443, "guestPort": 80})
    shared = {"network": "backend", "sharesAddresses": True}
    port_range = {"address": PUBLIC, "port": 90, "lastPort": 99, "guestPort": 90}
    inbound = [{"peers": ["client", "@hosts", "192.0.2.0/24"], "except": ["192.0.2.9"], "tcp": [80, "90-99"], "icmp": True}]
    exempt = {name: {"exempt": True} for name in wanted["vms"] if name != "client"}
    wanted |= {
        "privateNetworks": {"backend": {"subnet": "10.80.0.0/24", "hostPorts": {"tcp": [443], "udp": [123]}}},
        "antiSpoofing": {"default": ["192.168.1.254"]},
        "services": {
            "shop": shared | {"internal": True, "publish": ports},
            "post": shared | {"keepClientAddress": True, "outboundAddress": PUBLIC, "publish": [port_range]},
        },
        "firewalls": exempt | {"shop": {"inbound": inbound, "outbound": [{"peers": ["@internet"], "udp": [123]}]}},
        "defaultDeny": {"inbound": True},
    }
    apply(alpha, wanted)
    wait_for_state(alpha, "router-0", "running")
    wait_for_state(alpha, "client-0", "running")
    shop.boot(alpha, wait_for_state(alpha, "shop-0", "running")["addresses"][0])
    shop.send([arp(shop.mac, "10.80.0.99")])
    alpha.wait_until_succeeds("""grep -qF '"attempts":[{' /run/blixard/network-status.json""", timeout=MAX_WAIT)
    export_run_directory(alpha, "network")
    holds = f"""grep -q '"held":.[^]]*{services.FLOATING}' /run/blixard/network-status.json"""
    (holder,) = wait_for("the floating address", lambda: [host for host in hosts if host.execute(holds)[0] == 0], bool)
    export_network_files(holder, "holder")
    beta.wait_until_succeeds("""grep -qF '"is_routed":true' /run/blixard/network-status.json""", timeout=MAX_WAIT)
    export_network_files(beta, "provider")
    wait_until_in_sync(hosts, "mail-0")

with subtest("an amendment that declares the current manifest"):
    before = alpha.succeed("cat /run/blixard/offered")
    run_declared(alpha, "keep", *wanted["vms"]["app"]["runners"])
    run_declared(alpha, "amend", run_declared(alpha, "store", json.dumps(wanted, sort_keys=True)))
    wait_for("its submission", lambda: alpha.succeed("cat /run/blixard/offered"), lambda now: now not in ["", before])
    copy = "install -D -m 644 --target-directory"
    export(alpha, f"{copy} amendment /etc/blixard/manifest.json /run/blixard/offered /run/blixard/offered.entry")
    export(alpha, f"{copy} amendment/blixard-amended /nix/var/nix/gcroots/blixard-amended/*.json")

with subtest("a killed server, a backup and a stopped server"):
    wait_until_all_applied(hosts)
    gamma.succeed("systemctl kill --signal=STOP blixard.service")
    export(gamma, f"cp -r {DATA}/raft gamma")
    export(beta, f"blixard backup beta.backup && systemctl stop blixard.service && cp -r {DATA}/raft beta")
    (OUTPUT / "manifest.json").write_text(json.dumps(wanted, indent=2) + "\n")
