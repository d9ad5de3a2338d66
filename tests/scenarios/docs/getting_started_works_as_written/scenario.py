"""Runs the commands of docs/tutorials/getting-started.md on a workstation and three hosts, and checks their output.

`nixos-rebuild` is a stand-in: it installs on a host the files that the module rendered from the template.
tests/lib/check_install.py follows the first steps with the real Nix and Git.
"""

import re
import shutil
import subprocess

from image import put
from install import TESTS

HERE = TESTS / "scenarios/docs/getting_started_works_as_written"
TEMPLATE = TESTS.parent / "hosts"
# The rig's subnet differs from the one in the docs.
PAGE = (TESTS.parent / "docs/tutorials/getting-started.md").read_text().replace("10.0.0.", "192.168.1.")

# Files that a switch to the flake's system installs, relative to a host's root.
BROUGHT = ["etc/blixard", "etc/systemd/system/blixard*", "etc/systemd/system/*.wants/blixard*", "usr/local/bin/blixard*"]

hosts = [alpha, beta, gamma]
computer, systems = scratch / "computer", scratch / "systems"
addresses = "\n".join(f"root@192.168.1.{host.number}) host={host.name} ;;" for host in hosts)
PROGRAMS = {
    "ssh": f"""case $1 in
{addresses}
*) echo "ssh: no host $1" >&2; exit 255 ;;
esac
shift
exec python3 {TESTS}/rig --shell $host "$*"
""",
    # The rig's guests respond with a different greeting.
    "curl": r"""python3 -c 'import sys, urllib.request as web
print(web.urlopen(sys.argv[1], timeout=2).read().decode())' "$1" |
sed -n 's/\(.*\) answers, boot .*/hello from \1/p'
""",
    # A flake contains only the files that git tracks.
    "git": """case "$*" in
"init") mkdir -p .git/known ;;
"add .") cp -- *.nix .git/known ;;
*) exit 1 ;;
esac
""",
    "nix": f"""[ "$*" = "flake init -t $BLIXARD_FLAKE" ] || exit 1
cp {TEMPLATE}/* .
""",
    "nixos-rebuild": f"""host=${{3#.#}}
[ "$1 $2 $4 ${{5%.*}}" = "boot --flake --target-host root@192.168.1" ] || [ "$1" = test ] || exit 1
test -s .git/known/hardware-$host.nix
cmp site.nix .git/known/site.nix
cp --archive {systems}/$host/. {scratch}/$host/root/
""",
}


def take_away(host):
    """Keep these files elsewhere: the rig has installed them, and a host has none before the first switch."""
    for pattern in BROUGHT:
        for path in host.root.glob(pattern):
            kept = systems / host.name / path.relative_to(host.root)
            kept.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, kept)
    secret = re.search(r'clusterSecretFile = "(.*)";', (TEMPLATE / "host.nix").read_text())[1]
    units = systems / host.name / "etc/systemd/system"
    loads = units / "blixard.service"
    loads.write_text(re.sub(r"(?<=cluster-secret:).*", secret, loads.read_text()))
    (systems / host.name / "etc/blixard/cluster-secret").unlink()
    for path in (systems / host.name / "etc/blixard").iterdir():
        path.write_text(path.read_text().replace("10.0.0.", "192.168.1."))
    hardware = (HERE / "hardware.nix").read_text()
    put(host.root / "usr/local/bin/nixos-generate-config", f"#!/bin/sh\ncat <<'END'\n{hardware}END\n", 0o755)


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
        lost = wait_for_vm(hosts, "web-0")
        lost.crash()
    if "Power the host on again" in prose:
        lost.start()
        lost = None


with subtest("three hosts without Blixard"):
    for name, script in PROGRAMS.items():
        put(computer / "bin" / name, f"#!/bin/sh\nset -eu\n{script}", 0o755)
    for host in hosts:
        take_away(host)
    network.attach_rig()
    start_all()
    for host in hosts:
        host.fail("command -v blixard")

lost = None
proses, kinds, texts = (re.split(r"^```(\w+)\n(.*?)^```$", PAGE, flags=re.MULTILINE | re.DOTALL)[n::3] for n in range(3))
for number, (prose, kind, text) in enumerate(zip(proses, kinds, texts, strict=False)):
    if kind == "text":  # already checked with the preceding commands
        continue
    title = re.findall(r"^#+ (.*)$", "".join(proses[: number + 1]), re.MULTILINE)[-1]
    with subtest(f"{title}: {text.splitlines()[0]}"):
        follow(prose)
        if lost and f".{lost.number} " in text:
            text = text.replace(f".{lost.number} ", f".{lost.number % 3 + 1} ")
        if kind == "nix":
            filled = (HERE / "site.nix").read_text().replace("10.0.0.", "192.168.1.")
            assert text == filled, "the page's site.nix isn't the one that the hosts' files were made of"
            put(computer / "site.nix", text)
        elif kinds[number + 1 : number + 2] == ["text"]:
            wanted = shape(texts[number + 1])
            wait_for(f"what the page says:\n{texts[number + 1]}", lambda: run(text)[1], lambda said: shape(said) == wanted)
        else:
            status_code, said = run(text)
            assert status_code == 0, said
        if "@$host reboot" in text:
            for host in hosts:
                host.wait_for_shutdown()
                host.start()
