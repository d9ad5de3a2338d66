"""The hosts in site.nix, and the commands that the apps run on them and on the workstation."""

import contextlib
import ipaddress
import itertools
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

SSH_OPTIONS = ["-o", "ConnectTimeout=10", "-o", "ServerAliveInterval=5"]
SSH_ERROR = 255
NIX_FEATURES = ["--extra-experimental-features", "nix-command flakes"]
COPY_HINT = "check its free disk space, and that its login scripts print nothing without a terminal"
OUTPUT_MARK = "@@blixard-output@@"
OUTPUT_LOCK = threading.Lock()
# These are read at once, because `nix run` has no GC root for this directory.
SOURCES = {path.name: path.read_text() for path in Path(__file__).parent.iterdir() if path.suffix in (".nix", ".sh")}


def printable(text: str) -> str:
    """Escapes the control characters in text from a host, which a terminal would interpret."""
    return "".join(each if each.isprintable() or each in "\n\t" else ascii(each)[1:-1] for each in text)


class Failure(Exception):
    def __init__(self, message: str, hint: str) -> None:
        super().__init__(printable(f"error: {message}\nhint: {hint}"))
        self.message = message
        self.hint = hint


class Unreachable(Failure):
    pass


@dataclass(frozen=True)
class Host:
    name: str
    address: str
    # The socket of a shared SSH connection. Without one, each command is a login.
    control_path: Path | None = None
    is_witness: bool = False
    # Any other user than root needs sudo without a password.
    user: str = "root"

    @property
    def login(self) -> str:
        return f"{self.user}@{self.address}"

    @property
    def login_hint(self) -> str:
        if self.user == "root":
            return f"check that `ssh {self.login}` logs in with a key"
        return f"check that `ssh {self.login} sudo true` needs no password"

    @property
    def shell(self) -> str:
        """Returns the command with which root runs the script on standard input."""
        return "sh -eu" if self.user == "root" else "sudo -n --preserve-env=SSH_CONNECTION sh -eu"

    @property
    def bracketed(self) -> str:
        return f"[{self.address}]" if ":" in self.address else self.address

    @property
    def ssh_options(self) -> list[str]:
        sharing = ["-o", "ControlMaster=auto", "-o", "ControlPersist=60"] if self.control_path else []
        return [*SSH_OPTIONS, *sharing, "-o", f"ControlPath={self.control_path or 'none'}"]

    def run(self, step: str, script: str, *, may_log_in: bool = True) -> str:
        """Returns the output of a script that root runs. `step` completes "cannot" in an error."""
        options = self.ssh_options + ([] if may_log_in else ["-o", "ProxyCommand=false"])
        # The script may contain a secret, and root's shell may be any, so it is no argument.
        done = subprocess.run(["ssh", *options, self.login, self.shell], capture_output=True, text=True,
                              input=f"{{\n{script}\n}} < /dev/null\n", errors="replace", check=False)
        self._check(step, done.returncode, done.stderr)
        return done.stdout

    def read(self, step: str, script: str) -> str:
        """Like `run`, but leaves out what a login script prints."""
        return self.run(step, f"echo {OUTPUT_MARK}\n{script}").partition(f"{OUTPUT_MARK}\n")[2]

    def stream(self, step: str, script: str) -> Iterator[str]:
        """Like `read`, but yields each line of both outputs as it arrives."""
        command = ["ssh", *self.ssh_options, self.login, self.shell]
        with tempfile.TemporaryFile("w+") as source, tempfile.TemporaryFile("w+", errors="replace") as errors:
            source.write(f"{{\necho {OUTPUT_MARK}\n{script}\n}} < /dev/null 2>&1\n")
            source.seek(0)
            with subprocess.Popen(command, stdin=source, stdout=subprocess.PIPE, stderr=errors, errors="replace") as ssh:
                lines = (line.removesuffix("\n") for line in ssh.stdout or [])
                yield from itertools.islice(itertools.dropwhile(lambda line: not line.endswith(OUTPUT_MARK), lines), 1, None)

            errors.seek(0)
            self._check(step, ssh.returncode, errors.read())

    def _check(self, step: str, status: int, errors: str) -> None:
        """Raises the failure of a script that has exited with this status and standard error."""
        message = f"{self.name}: cannot {step}: {errors.strip() or f'exit status {status}'}"
        lacks_sudo = status and self.user != "root" and re.search(r"^sudo(-rs)?: |sudo: .*not found", errors, re.MULTILINE)
        if status == SSH_ERROR or lacks_sudo:
            raise Unreachable(message, f"{self.login_hint}; to continue without it, add `--skip {self.name}`")
        if status:
            raise Failure(message, f"fix that on {self.name}, and run this command again")

    @property
    def store(self) -> str:
        """Returns the URL of the host's store. Only root may import paths without a signature."""
        program = "" if self.user == "root" else "&remote-program=sudo%20-n%20nix-daemon"
        # With more connections, which are Determinate Nix's default, Nix fails beside a shared SSH connection.
        return f"ssh-ng://{self.user}@{self.bracketed}?max-connections=1{program}"

    def receive(self, paths: list[str], failure: Failure, source: "Host | None" = None) -> None:
        """Copies store paths to the host, with their closures, from the workstation or through it from another host."""
        origin = ["--from", source.store] if source else []
        command = ["nix", "copy", "--substitute-on-destination", "--no-check-sigs", *origin, "--to", self.store, *paths]
        # Nix uses these options for both hosts, so it would reach the source through this host's shared connection.
        options = [] if source else self.ssh_options
        environment = os.environ | {"NIX_SSHOPTS": " ".join([os.environ.get("NIX_SSHOPTS", ""), *options])}

        with subprocess.Popen([*command, *NIX_FEATURES], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                              stderr=subprocess.STDOUT, env=environment, errors="replace") as copy:
            for line in copy.stdout or []:
                self.say(line.rstrip())
        if copy.returncode:
            raise failure

    def log_out(self) -> None:
        """Closes the shared connection, so that the next command is a new login."""
        if self.control_path and self.control_path.exists():
            command = ["ssh", *self.ssh_options, "-O", "exit", self.login]
            subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
            self.control_path.unlink(missing_ok=True)

    def say(self, text: str) -> None:
        with OUTPUT_LOCK:
            print(printable(f"{self.name}: {text}"), flush=True)


@contextlib.contextmanager
def shared_connections(hosts: list[Host]) -> Iterator[list[Host]]:
    """Yields the hosts with one connection each, because a login can cost a passphrase or the touch of a key."""
    # TMPDIR can be too long for the path of a socket.
    with tempfile.TemporaryDirectory(prefix="blixard-", dir="/tmp") as directory:
        sharing = [replace(host, control_path=Path(directory, str(number))) for number, host in enumerate(hosts)]
        try:
            yield sharing
        finally:
            for host in sharing:
                host.log_out()


def script_file(name: str, *arguments: str) -> str:
    """Returns the text of a script in this directory, with its arguments set."""
    return f"set -- {shlex.join(arguments)}\n{SOURCES[name]}"


def nix(failure: Failure, *arguments: str) -> str:
    """Returns the output of a Nix command, whose messages go to the terminal."""
    done = subprocess.run(["nix", *arguments, *NIX_FEATURES], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        raise failure
    return done.stdout.strip()


def try_nix(*arguments: str) -> str:
    """Returns the output of a Nix command, or nothing if it fails. It shows no message."""
    done = subprocess.run(["nix", *arguments, *NIX_FEATURES], capture_output=True, text=True, errors="replace", check=False)
    return "" if done.returncode else done.stdout.strip()


def read_hosts() -> list[Host]:
    if not Path("site.nix").exists():
        raise Failure("this directory has no site.nix", "run the command in the directory of your flake")
    unreadable = Failure("cannot read the hosts in site.nix", "correct the file")
    fields = """site: builtins.mapAttrs
        (_: host: [ (toString host.address or null) (host.witness or false) (site.sshUser or "root") ]) site.hosts"""
    listed = json.loads(nix(unreadable, "eval", "--json", "--file", "site.nix", "--apply", fields))
    hosts = [_parse_host(name, *values) for name, values in listed.items()]
    if not hosts or len({host.address for host in hosts}) < len(hosts):
        raise Failure("site.nix has no host, or two with the same address", "give each host its own address")
    return hosts


def _parse_host(name: str, address: str, witness: object, user: object) -> Host:
    if not re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", name):
        raise Failure(f"{name!r} in site.nix is not a valid host name", "use lower-case letters, digits and inner hyphens")
    if not isinstance(witness, bool):
        raise Failure(f"hosts.{name}.witness in site.nix is {witness!r}", "set it to true or false, without quotes")
    if not isinstance(user, str) or not re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_.-]*", user):
        raise Failure(f"sshUser in site.nix is {user!r}", "set it to the name of a user, in quotes")
    try:
        return Host(name, str(ipaddress.ip_address(address)), is_witness=witness, user=user)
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
