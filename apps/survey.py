"""Reads each host in site.nix over SSH, and writes its hardware-NAME.nix and facts-NAME.json.

It changes no host and replaces no file. To read a host again, delete its files.
It fails if it cannot keep something that a host needs, and so does the build of that host.
"""

import argparse
import json
import shutil
import subprocess
from pathlib import Path

from facts import Survey, is_of_another_machine, parse_sections
from hardware import hardware_module, hardware_settings, open_gaps
from remote import Failure, Host, Unreachable, read_hosts, run_app

VIRTUAL_HOST = """it is a virtual machine, so its VMs fail over only after `blixard node confirm-dead`.
  Its hypervisor can pause it together with its watchdog. When it resumes, its VMs would run although they have started
  elsewhere. To accept that risk, set services.blixard.settings.fence.allow_virtual_hosts = true in host.nix."""
NO_KVM = "it has no /dev/kvm, so no VM starts on it or fails over to it. Enable virtualisation, or nested virtualisation."
NEEDS_BUILDER = """it is aarch64, so this workstation needs a remote builder for aarch64-linux, or emulation.
  On NixOS, set boot.binfmt.emulatedSystems = [ "aarch64-linux" ]."""
GENERATED_HEADER = "# Do not modify this file!"
UNCHECKED = """is the plain output of nixos-generate-config, which can lack RAID, LUKS, mount options and kernel parameters.
  Before the next reboot, follow "Check an existing hardware file" in Blixard's docs/manual/requirements.md."""


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="survey", description=__doc__)
    parser.add_argument("--skip", action="append", default=[], metavar="HOST", help="leave out a host that is down")
    return parser


def main() -> None:
    parser = argument_parser()
    skipped = set(parser.parse_args().skip)
    listed = read_hosts()
    if not skipped < {host.name for host in listed}:
        parser.error("--skip must name hosts in site.nix, but not all")
    cpu_models = set()
    incomplete = []
    for host in listed:
        if host.name not in skipped:
            sections = read(host)
            if not host.is_witness:
                cpu_models.add(sections["cpu-model"])
            if not record(host, sections):
                incomplete.append(host.name)
        elif not all(path.exists() for path in files_of(host)):
            host.say("warning: the flake does not build until this host is surveyed, or removed from site.nix")
    if len(listed) < 3:
        print("warning: automatic failover requires three hosts; the third can be a small witness")
    if len(cpu_models) > 1:
        print('warning: the CPUs differ. For live migration, set services.blixard.cpuModel = "x86-64-v2" in vms.nix.')
    if incomplete:
        name = incomplete[0]
        raise Failure(f"the survey cannot reproduce {', '.join(incomplete)}",
                      "copy the host's own modules with these settings to this directory, and import them in site.nix:\n"
                      f"    hosts.{name}.modules = [ ./{name}.nix ];\n"
                      f"  Then delete each resolved line at the top of hardware-{name}.nix. Until then, the build fails.")
    print("The next step is `nix run .#deploy`, which replaces the configuration of these hosts.")


def files_of(host: Host) -> tuple[Path, Path]:
    return Path(f"hardware-{host.name}.nix"), Path(f"facts-{host.name}.json")


def read(host: Host) -> dict[str, str]:
    try:
        sections = parse_sections(host.run("read its configuration", Path(__file__).with_name("survey.sh").read_text()))
    except Unreachable as error:
        raise Failure(error.message,
                      f"{host.login_hint}; "
                      f"to leave it out, run `nix run .#survey -- --skip {host.name}`") from None
    if sections["architecture"] not in (("x86_64", "aarch64") if host.is_witness else ("x86_64",)):
        raise Failure(f"{host.name}: the template is for x86_64 hosts, and only a witness can be aarch64",
                      f"set hosts.{host.name}.witness = true in site.nix, or add Blixard to a flake of your own")
    return sections


def record(host: Host, sections: dict[str, str]) -> bool:
    """Writes the missing files of a host, and prints its findings. Returns whether no gap is open."""
    hardware, path = files_of(host)
    found = Survey(sections, host.address)
    facts = found.facts()
    findings = found.findings
    settings = hardware_settings(sections, findings)
    is_new = write_new(host, hardware, hardware_module(host.name, sections["hardware"], settings, findings.gaps))
    is_new |= write_new(host, path, json.dumps(facts, indent=2))
    module = hardware.read_text(errors="replace")
    gaps = open_gaps(module, findings.gaps)
    warnings = findings.warnings + [gap for gap in findings.gaps if gap not in gaps] if is_new else []
    if module.startswith(GENERATED_HEADER):
        warnings.append(f"{hardware} {UNCHECKED}")
    if is_of_another_machine(path, host.address, sections["links"]):
        warnings.append(f"{path} does not describe the machine at {host.address}. Delete its files, or correct site.nix.")
    if sections["hypervisor"] not in ("", "none") and not host.is_witness:
        warnings.append(VIRTUAL_HOST)
    if not sections["kvm"] and not host.is_witness:
        warnings.append(NO_KVM)
    if sections["architecture"] == "aarch64":
        warnings.append(NEEDS_BUILDER)
    for warning in warnings:
        host.say(f"warning: {warning}")
    for gap in gaps:
        host.say(f"error: {gap}")
    return not gaps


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
