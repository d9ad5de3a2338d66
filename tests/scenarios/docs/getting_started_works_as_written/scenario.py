"""Runs the commands of docs/tutorials/getting-started.md on a workstation and three hosts, and checks their output.

The apps and SSH are real. Nix cannot build here, so a stand-in provides systems, which install what the module has rendered.
That includes NixOS's firewall.
tests/packaging/check_install.py follows the first steps with the real Nix.
"""

import re
import shutil
import subprocess
import sys

import tunnels
from image import put
from install import TESTS
from nixos import firewall, switching

# It runs more than a dozen deployments.
time_limit(480)
HERE = TESTS / "scenarios/docs/getting_started_works_as_written"
TEMPLATE = TESTS.parent / "hosts"
# The rig's subnet differs from the one in the docs.
PAGE = (TESTS.parent / "docs/tutorials/getting-started.md").read_text().replace("10.0.0.", "192.168.1.")
SECRET = re.search(r'clusterSecretFile = "(.*)";', (TEMPLATE / "agent.nix").read_text())[1]
PROFILE = "/nix/var/nix/profiles/system"

# Files that a switch to the flake's system installs, relative to a host's root.
BROUGHT = ["etc/blixard", "etc/systemd/system/blixard*", "etc/systemd/system/*.wants/blixard*", "usr/local/bin/blixard*"]
# What a host has of NixOS. The system in /srv/new fails as /run/fault says.
NIXOS = {
    "usr/bin/nixos-generate-config": f"#!/bin/sh\ncat <<'END'\n{(HERE / 'hardware.nix').read_text()}END\n",
    "etc/nixos/configuration.nix": '{ system.stateVersion = "25.11"; }\n',
    "boot/grub/state": "grub\n2.12\nno\n/dev/sda\n/boot\n{}\n",
    "etc/tmpfiles.d/nixos.conf": "f /run/current-system/bin/switch-to-configuration - - - - install-grub.sh\n",
    "etc/fstab": "/dev/disk/by-label/nixos / ext4 x-initrd.mount 0 1\n",
    "etc/tmpfiles.d/booted.conf": "d /run/booted-system\n",
    "etc/resolv.conf": "nameserver 192.168.1.254\n",
    "srv/new/bin/switch-to-configuration": """#!/bin/sh -e
[ $1 = test ] || exit 0
[ ! -e /run/fault ] || exec sh /run/fault
cp --archive --no-clobber /srv/files/etc /srv/files/usr /
ln -sf /usr/local/bin/blixard /usr/bin
systemctl reset-failed
systemctl daemon-reload
systemctl start sockets.target multi-user.target
""" + switching.REPORT_FAILED_UNITS,
}
SSH_SERVER = """[Service]
ExecStartPre=-/usr/sbin/ip -batch /etc/unbridge
ExecStart=/usr/sbin/dropbear -F -R -s
"""
EMERGENCY_SHELL = """[Unit]
DefaultDependencies=no
[Service]
ExecStart=/usr/bin/tail -f /dev/null
"""

hosts = [alpha, beta, gamma]
computer = scratch / "computer"
changed_runners = []
PROGRAMS = {
    "ssh": f"""exec {shutil.which("ssh")} -F none -i {scratch}/key -o UserKnownHostsFile={scratch}/known \\
  -o StrictHostKeyChecking=accept-new -o LogLevel=ERROR -o BatchMode=yes "$@"
""",
    # The rig's guests respond with a different greeting, whatever their runner.
    "curl": rf"""{shutil.which("curl")} --silent --noproxy '*' --max-time 2 "$1" |
sed -n "s/\(.*\) answers, boot .*/$(cat {scratch}/greeting) from \1/p"
""",
    "nix-store": '[ "$1 $2" = "--realise root" ]\n',
    "nix": f"""case "$*" in
"flake init -t $BLIXARD_FLAKE") cp {TEMPLATE}/* . ;;
"run .#"*) app=${{2#.#}}; shift 2; [ $# = 0 ] || shift; exec {sys.executable} -B {TESTS.parent}/apps/$app.py "$@" ;;
"eval "*").parts "*) grep -q goodbye web.nix; echo root; cat {scratch}/parts.json ;;
"eval --json --file "*) exec {shutil.which("nix")} "$@" --store dummy:// ;;
"build .#packages.x86_64-linux.hosts --json "*) ls facts-gamma.json hardware-gamma.nix > /dev/null
  echo '[{{"outputs": {{"out": "{scratch}/built"}}}}]' ;;
"copy "*) store=${{5#ssh-ng://}}; [ "$(ssh "${{store%%[?]*}}" nix-store --add /srv/new)" = "$6" ] ;;
*) exit 1 ;;
esac
""",
}


def install_nixos(host):
    """Gives a host SSH and no bridge, and keeps the files that the rig has installed for its first switch."""
    files = host.root / "srv/files"
    for pattern in BROUGHT:
        for path in list(host.root.glob(pattern)):
            kept = files / path.relative_to(host.root)
            kept.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, kept)
    (host.root / SECRET.lstrip("/")).unlink()
    loads = files / "etc/systemd/system/blixard.service"
    loads.write_text(re.sub(r"(?<=cluster-secret:).*", SECRET, loads.read_text()))
    for path in (files / "etc/blixard").iterdir():
        path.write_text(path.read_text().replace("10.0.0.", "192.168.1."))
    for path, text in NIXOS.items():
        put(host.root / path, text, 0o755)
    put(host.root / "etc/unbridge",
        f"link del br0\naddress add 192.168.1.{host.number}/24 dev eth1\nroute add default via 192.168.1.254\n")
    put(host.root / "root/.ssh/authorized_keys", (scratch / "key.pub").read_text())
    (host.root / "etc/dropbear").mkdir(exist_ok=True)
    put(host.root / "etc/systemd/system/sshd.service", SSH_SERVER)
    (host.root / "etc/systemd/system/multi-user.target.wants/sshd.service").symlink_to("../sshd.service")


def prepare_change(deployed):
    """Provides what Nix evaluates for `--vm web`. one_vm_is_deployed_alone has the real Nix."""
    summary = {"needs": []}
    outline = json.dumps({"modulesHash": "same", "summaries": {"web": summary}})
    for host in hosts:
        host.succeed(f"echo {shlex.quote(outline)} > /srv/files/etc/blixard/summaries.json")
        changed_runners[:] = [add_changed_runner(host, runner) for runner in deployed["vms"]["web"]["runners"]]
    part = {"entry": deployed["vms"]["web"] | {"runners": changed_runners}, "summary": summary, "imageChecks": [],
            "warnings": []}
    settings = {key: value for key, value in deployed.items() if key not in ("services", "vms")}
    put(scratch / "parts.json",
        json.dumps({"modulesHash": "same", "names": ["web"], "clusterSettings": settings, "parts": {"web": part}}))
    put(scratch / "greeting", "hello")


def prepare_systems():
    path = "/srv/files/etc/blixard/manifest.json"
    wanted = json.loads(alpha.succeed(f"cat {path}"))
    wanted["vms"]["web"] = tunnels.attached(hosts, "web", wanted["vms"]["web"])
    for host in hosts:
        host.succeed(f"echo {shlex.quote(json.dumps(wanted))} > {path}; install -D -t /srv/new/etc/blixard {path}")
    prepare_change(wanted)
    system = alpha.succeed("nix-store --add /srv/new").strip()
    (scratch / "built").mkdir()
    for host in hosts:
        (scratch / "built" / host.name).symlink_to(system)


def failure_of(commands):
    code, said = run(commands)
    assert code == 1 and "Traceback" not in said, said
    return said


def logins(host):
    return host.succeed("journalctl --sync; journalctl -t dropbear").count("auth succeeded")


def start_crash_loop(host, name):
    host.succeed(f"systemd-run --collect --unit {name} -p Restart=always -p RestartSec=1h false")
    host.wait_until_succeeds(f"systemctl show -P SubState {name} | grep -x auto-restart")


def secrets():
    return [host.succeed(f"stat -c %a {SECRET}; cat {SECRET}") for host in hosts]


def run(commands):
    """Runs a block of commands in the reader's directory. Returns whether it succeeded, and its output."""
    variables = {"PATH": f"{computer}/bin:{os.environ['PATH']}", "BLIXARD_FLAKE": f"git+file://{TESTS.parent}"}
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", commands], cwd=computer, env=os.environ | variables, text=True, check=False,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=MAX_WAIT,
    )
    return [done.returncode, done.stdout]


def shape(text):
    """Returns the lines without names, times, numbers or order, which differ between clusters."""
    text = re.sub(r"(?<=^cluster )\w+", "ID", text)
    text = re.sub(r"\b(alpha|beta|gamma)\b", "HOST", text)
    text = re.sub(r"\b\d+[smhd]?( \d+[smhd])?\b", "N", text)
    return sorted(" ".join(line.split()) for line in text.splitlines() if line.strip())


def follow(prose):
    """Performs the manual steps that the page describes between two blocks."""
    global lost
    if "Cut the power to the host that runs `web-0`" in prose:
        lost = named(hosts, wait_for_state(alpha, "web-0", "running")["node"])
        lost.crash()
    if "Power the host on again" in prose:
        wait_for("the failover", lambda: row(status(hosts[lost.number % 3])["vms"], "instance", "web-0"),
                 lambda vm: vm.get("state") == "running" and vm["node"] != lost.name)
        survivor = hosts[lost.number % 3]
        start_crash_loop(survivor, "blixard-guest@sick-0")
        earlier = logins(survivor)
        code, said = run(f"nix run .#deploy -- --skip {lost.name}")
        assert code == 0 and said.index("plan for the cluster") < said.index("switching"), said
        assert logins(survivor) - earlier == 3
        assert "the only failed units are those of VMs" in said, said
        survivor.succeed("systemctl stop blixard-guest@sick-0")
        lost.start()
        lost.wait_for_open_port(22)
        lost = None
    if "evaluates only that VM" in prose:
        for replica, runner in enumerate(changed_runners):
            host = named(hosts, wait_for_state(alpha, f"web-{replica}", "running")["node"])
            assert host.succeed(f"readlink {gc_root(f'web-{replica}')}").strip() == runner
        put(scratch / "greeting", "goodbye")


with subtest("three hosts without Blixard"):
    for name, script in PROGRAMS.items():
        put(computer / "bin" / name, f"#!/bin/sh\nset -eu\n{script}", 0o755)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", scratch / "key"], check=True)
    tunnels.prepare(hosts)
    firewall.enable(hosts)
    for host in hosts:
        install_nixos(host)
    network.attach_rig()
    start_all()
    prepare_systems()
    for host in hosts:
        host.fail("command -v blixard")
        host.wait_for_open_port(22)

lost = None
proses, kinds, texts = (re.split(r"^```(\w+)\n(.*?)^```$", PAGE, flags=re.MULTILINE | re.DOTALL)[n::3] for n in range(3))
for number, (prose, kind, text) in enumerate(zip(proses, kinds, texts, strict=False)):
    if kind == "text":  # already checked with the preceding commands
        continue
    if "services.blixard.vms" in text:  # tests/evaluation/examples.nix evaluates it
        continue
    title = re.findall(r"^#+ (.*)$", "".join(proses[: number + 1]), re.MULTILINE)[-1]
    with subtest(f"{title}: {text.splitlines()[0]}"):
        follow(prose)
        if lost:
            text = re.sub(rf"(?<=192.168.1.){lost.number}\b", str(lost.number % 3 + 1), text)
        if kind == "nix":
            filled = (HERE / "site.nix").read_text().replace("10.0.0.", "192.168.1.")
            assert text == filled, "the page's site.nix isn't the one that the hosts' files were made of"
            assert "hosts.alpha.address" in failure_of("nix run .#survey")
            put(computer / "site.nix", text)
        elif kinds[number + 1 : number + 2] != ["text"]:
            status_code, said = run(text)
            assert status_code == 0, said
        elif "nix run" in text:
            status_code, said = run(text)
            assert status_code == 0 and said.endswith(texts[number + 1]) and " healthy " in said, said
        else:
            wanted = shape(texts[number + 1])
            wait_for(f"what the page says:\n{texts[number + 1]}", lambda: run(text)[1], lambda said: shape(said) == wanted)

with subtest("the firewall drops connections to a port that no module opens"):
    refused, timed_out = 7, 28
    probe = "curl --silent --connect-timeout 2 http://192.168.1.1:81/"
    assert [host.execute(probe)[0] for host in (alpha, beta)] == [refused, timed_out]

with subtest("the survey has found the facts that the flake's checks use, and keeps an edited file"):
    found = json.loads((computer / "facts-alpha.json").read_text().replace("192.168.1.", "10.0.0."))
    assert found == json.loads((HERE / "facts.json").read_text()) | {"capacity": found["capacity"]}, found
    shutil.copy(computer / "facts-alpha.json", computer / "facts-beta.json")
    assert "facts-beta.json does not describe" in failure_of("nix run .#deploy")
    (computer / "facts-beta.json").write_text("edited")
    (computer / "hardware-beta.nix").write_text('{ fileSystems."/".device = "/dev/disk/by-uuid/0A1B-2C3D"; }')
    assert "beta: it lacks the disk 0A1B-2C3D" in failure_of("nix run .#deploy")
    (computer / "hardware-beta.nix").unlink()
    assert "beta: wrote hardware-beta.nix" in run("nix run .#survey")[1]
    assert (computer / "facts-beta.json").read_text() == "edited"

with subtest("a critical loss on the last host keeps all from changing, and a dry run only shows the plan"):
    gamma.succeed("echo net.ifnames=0 > /run/booted-system/kernel-params")
    alpha.succeed(f"rm {PROFILE}")
    said = failure_of("nix run .#deploy -- --boot --accept-loss beta")
    assert "critical: lacks the kernel parameter net.ifnames=0" in said and "--accept-loss gamma" in said, said
    code, said = run("nix run .#deploy -- --dry-run --accept-loss gamma")
    assert code == 0 and "plan for the cluster" in said and "cannot plan" not in said and "switching" not in said, said
    alpha.fail(f"test -L {PROFILE}")
    gamma.succeed("test ! -e /run/blixard-deploy.accepted", "rm /run/booted-system/kernel-params")

with subtest("another workstation's lock excludes a deployment"):
    alpha.succeed("echo other 9999999999 laptop > /run/blixard-deploy.lock")
    assert "another deployment is running, by laptop" in failure_of("nix run .#deploy")
    alpha.succeed("rm /run/blixard-deploy.lock")

with subtest("no secret is replaced, a missing one is copied, and a failed switch ends the deployment"):
    assert "another deployment" in failure_of("flock . nix run .#deploy")
    before = secrets()
    assert len(set(before)) == 1 and before[0].startswith("600\n")
    beta.succeed(f"echo other > {SECRET}")
    assert "not all the same" in failure_of("nix run .#deploy")
    beta.succeed(f"grep other {SECRET}", f": > {SECRET}")
    assert "a skipped one may" in failure_of("nix run .#deploy -- --skip alpha --skip gamma")
    for host in (alpha, gamma):
        host.succeed(f"mv {SECRET} /root/secret")
    assert "the cluster is running" in failure_of("nix run .#deploy")
    alpha.succeed(f"mv /root/secret {SECRET}")
    start_crash_loop(alpha, "sick")
    said = failure_of("nix run .#deploy")
    assert "alpha: the switch has failed" in said and "units failed: sick.service" in said, said
    assert "beta: switching" not in said, said
    assert secrets() == before
    alpha.fail("systemctl is-active blixard-deploy")

with subtest("the reboot of an interrupted deployment is cancelled, and an agent that does not return ends the deployment"):
    gamma.succeed("echo 0 > /run/blixard-deploy.result; systemd-run --collect --unit blixard-deploy tail -f /dev/null")
    alpha.succeed("systemctl stop blixard.service blixard*.socket", "echo true > /run/fault")
    wait_for("another leader", lambda: status(beta)["cluster"],
             lambda seen: seen.get("quorum") and seen.get("leader") in ("beta", "gamma"))
    said = failure_of("nix run .#deploy -- --timeout 10")
    assert "alpha: its agent has not rejoined" in said and "beta: switching" not in said, said
    gamma.fail("systemctl is-active blixard-deploy")

with subtest("a host that enters emergency mode while its switch hangs reboots into its previous system"):
    put(alpha.root / "etc/systemd/system/emergency.service", EMERGENCY_SHELL)
    alpha.succeed("systemctl daemon-reload",
                  "echo 'systemctl stop sshd; systemctl isolate emergency.target; tail -f /dev/null' > /run/fault")
    assert "alpha: cannot log in after the switch" in failure_of("nix run .#deploy -- --timeout 4")
    alpha.wait_for_shutdown()
    alpha.start()
    alpha.fail(f"test -L {PROFILE}")
