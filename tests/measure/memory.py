"""The resident memory of all Blixard processes of an idle host. A page that several of them share counts once."""

import re
from array import array
from pathlib import Path

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
# The fields of an entry in /proc/PID/pagemap.
PRESENT, FRAME_NUMBER = 1 << 63, (1 << 55) - 1
UNITS = ["blixard", "blixard-consoles", "blixard-fence", "blixard-taps"]
IDLE_SECONDS = 30


def processes(host):
    """Returns the /proc directory of the main process of each unit, as the rig sees it."""
    inner = {host.succeed(f"systemctl show --property=MainPID --value {unit}").strip(): unit for unit in UNITS}
    assert "0" not in inner, f"{inner['0']} is not running on {host.name}"
    namespace, found = host.succeed("readlink /proc/1/ns/pid").strip(), {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if str((process / "ns/pid").readlink()) == namespace:
                pid = re.search(r"^NSpid:.*\t(\d+)$", (process / "status").read_text(), re.MULTILINE)[1]
                found |= {inner[pid]: process} if pid in inner else {}
        except (FileNotFoundError, ProcessLookupError):
            continue  # An unrelated process has exited.
    return {unit: found[unit] for unit in UNITS}


def frames(process):
    """Returns the physical pages that a process has mapped."""
    found = set()
    with (process / "pagemap").open("rb", buffering=0) as pagemap:
        for line in (process / "maps").read_text().splitlines():
            start, end = (int(address, 16) // PAGE_BYTES for address in line.split()[0].split("-"))
            entries = array("Q", os.pread(pagemap.fileno(), 8 * (end - start), 8 * start))
            found |= {entry & FRAME_NUMBER for entry in entries if entry & PRESENT}
    assert len(found) > 1, "reading frame numbers requires CAP_SYS_ADMIN"
    return found


def megabytes(pages):
    return len(pages) * PAGE_BYTES / 1e6


start_cluster()
declare_anew(machines)
wait_for_health(alpha)
time.sleep(IDLE_SECONDS)
for role, hosts in {"server": servers, "worker": [delta, epsilon]}.items():
    totals = []
    for host in hosts:
        pages = {unit: frames(process) for unit, process in processes(host).items()}
        print(f"{host.name}, resident MB:", ", ".join(f"{unit} {megabytes(own):.1f}" for unit, own in pages.items()))
        totals.append(megabytes(set().union(*pages.values())))
    report.at_most(f"all processes of a {role}, MB", totals, gate=48, goal=48)
