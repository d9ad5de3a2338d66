"""The hosts in site.nix, and the commands that the apps run on them and on the workstation."""

import ipaddress
import json
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

# Each connection is a new login, which shows that the host still admits one.
SSH_OPTIONS = ["-o", "ControlPath=none", "-o", "ConnectTimeout=10", "-o", "ServerAliveInterval=5"]
SSH_ERROR = 255


class Failure(Exception):
    def __init__(self, message: str, hint: str) -> None:
        super().__init__(f"error: {message}\nhint: {hint}")


class Unreachable(Failure):
    pass


@dataclass(frozen=True)
class Host:
    name: str
    address: str

    @property
    def bracketed(self) -> str:
        return f"[{self.address}]" if ":" in self.address else self.address

    def run(self, step: str, script: str) -> str:
        """Returns the output of a script that root runs. `step` completes "cannot" in an error."""
        # The script may contain a secret, and root's shell may be any, so it is no argument.
        done = subprocess.run(["ssh", *SSH_OPTIONS, f"root@{self.address}", "sh -eu"], capture_output=True, text=True,
                              input=f"{{\n{script}\n}} < /dev/null\n", errors="replace", check=False)
        message = f"{self.name}: cannot {step}: {done.stderr.strip() or f'exit status {done.returncode}'}"
        if done.returncode == SSH_ERROR:
            raise Unreachable(message, f"check that `ssh root@{self.address}` logs in with a key; "
                                       f"to deploy without it, run `nix run .#deploy -- --skip {self.name}`")
        if done.returncode:
            raise Failure(message, f"fix that on {self.name}, and run this command again")
        return done.stdout

    def say(self, text: str) -> None:
        print(f"{self.name}: {text}", flush=True)


def nix(failure: Failure, *arguments: str) -> str:
    """Returns the output of a Nix command, whose messages go to the terminal."""
    command = ["nix", *arguments, "--extra-experimental-features", "nix-command flakes"]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        raise failure
    return done.stdout.strip()


def read_hosts() -> list[Host]:
    if not Path("site.nix").exists():
        raise Failure("this directory has no site.nix", "run the command in the directory of your flake")
    unreadable = Failure("cannot read the hosts in site.nix", "correct the file")
    addresses = "builtins.mapAttrs (_: host: toString host.address or null)"
    listed = json.loads(nix(unreadable, "eval", "--json", "--file", "site.nix", "hosts", "--apply", addresses))
    hosts = [_parse_host(name, address) for name, address in listed.items()]
    if not hosts or len({host.address for host in hosts}) < len(hosts):
        raise Failure("site.nix has no host, or two with the same address", "give each host its own address")
    return hosts


def _parse_host(name: str, address: str) -> Host:
    if not re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", name):
        raise Failure(f"{name!r} in site.nix is not a valid host name", "use lower-case letters, digits and inner hyphens")
    try:
        return Host(name, str(ipaddress.ip_address(address)))
    except ValueError:
        raise Failure(f"hosts.{name}.address in site.nix is {address!r}", "set it to the host's IP address") from None


def run_app(main: Callable[[], None]) -> None:
    try:
        main()
    except Failure as failure:
        sys.exit(str(failure))
    except OSError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
