"""Reads each host in site.nix over SSH, and writes its hardware-NAME.nix and facts-NAME.json.

It changes no host and replaces no file. To read a host again, delete its files.
"""

import argparse
import json
import shutil
import subprocess
from pathlib import Path

from facts import Survey, is_of_another_machine, parse_sections
from remote import Failure, Host, read_hosts, run_app

VIRTUAL_HOST = """it is a virtual machine, so its VMs fail over only after `blixard node confirm-dead`.
  Its hypervisor can pause it together with its watchdog. When it resumes, its VMs would run although they have started
  elsewhere. To accept that risk, set services.blixard.settings.fence.allow_virtual_hosts = true in host.nix."""
NO_KVM = "it has no /dev/kvm, so no VM starts on it or fails over to it. Enable virtualisation, or nested virtualisation."


def main() -> None:
    argparse.ArgumentParser(prog="survey", description=__doc__).parse_args()
    hosts = read_hosts()
    cpu_models = {survey(host)["cpu-model"] for host in hosts}
    if len(hosts) < 3:
        print("warning: automatic failover requires three hosts")
    if len(cpu_models) > 1:
        print('warning: the CPUs differ. For live migration, set services.blixard.cpuModel = "x86-64-v2" in vms.nix.')
    print("The next step is `nix run .#deploy`, which replaces the configuration of these hosts.")


def survey(host: Host) -> dict[str, str]:
    """Writes the missing files of a host, prints its warnings, and returns what it has read."""
    sections = parse_sections(host.run("read its configuration", Path(__file__).with_name("survey.sh").read_text()))
    if sections["architecture"] != "x86_64":
        raise Failure(f"{host.name}: the template is for x86_64 hosts", "add Blixard to a flake of your own")
    found = Survey(sections, host.address)
    write_new(host, Path(f"hardware-{host.name}.nix"), sections["hardware"])
    path = Path(f"facts-{host.name}.json")
    is_new = write_new(host, path, json.dumps(found.facts(), indent=2))
    warnings = found.notes if is_new else []
    if is_of_another_machine(path, host.address, sections["links"]):
        warnings.append(f"{path} does not describe the machine at {host.address}. Delete its files, or correct site.nix.")
    if sections["hypervisor"] not in ("", "none"):
        warnings.append(VIRTUAL_HOST)
    if not sections["kvm"]:
        warnings.append(NO_KVM)
    for warning in warnings:
        host.say(f"warning: {warning}")
    return sections


def write_new(host: Host, path: Path, text: str) -> bool:
    """Returns whether the file was missing."""
    if path.exists():
        host.say(f"kept {path}")
        return False
    partial = path.with_suffix(".partial")
    partial.write_text(text + "\n")
    partial.rename(path)
    # A flake in a Git repository has only the files that Git knows. Elsewhere, this fails.
    if shutil.which("git"):
        subprocess.run(["git", "add", "--intent-to-add", path], capture_output=True, check=False)
    host.say(f"wrote {path}")
    return True


if __name__ == "__main__":
    run_app(main)
