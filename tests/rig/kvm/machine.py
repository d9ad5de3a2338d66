"""A host that is a virtual machine. A power cut loses its page cache, and a reset leaves it off until it is started."""

import math
import re
import shutil
import socket
import subprocess
import threading
import uuid
from contextlib import suppress
from pathlib import Path

from guests.qmp import Monitor
from host import RUN
from image import put
from machine import BaseMachine, Failure
from machines.shells import GONE
from network import BRIDGE, PREFIX, Network, run
from observer import now

from kvm.disk import BootFiles
from kvm.emulator import SLOWDOWN, program, qemu
from kvm.system import archive

BOOT_TIMEOUT = 120 * SLOWDOWN
# The time that a host has to report that a command has timed out.
REPLY_TIMEOUT = 30 * SLOWDOWN
KERNEL_PARAMETERS = ["console=ttyS0", "quiet", "rw", "net.ifnames=0", "mitigations=off", "nokaslr", "cryptomgr.notests",
                     "apparmor=0", "no_timer_check", "tsc=reliable", "systemd.unit=multi-user.target"]
# The second cable would otherwise answer ARP requests for the host, and so end a long partition.
OWN_ADDRESSES_ONLY = "sysctl.net.ipv4.conf.all.arp_ignore=1"


class KvmMachine(BaseMachine):
    """A scenario may change `file_system`, `devices`, `kernel_parameters` and the files in `root` before the first boot."""

    min_poll_interval = 0.5 * SLOWDOWN

    def __init__(self, name: str, number: int, network: Network, boot: BootFiles) -> None:
        self.name = name
        self.number = number
        self.network = network
        self.directory = RUN / name
        self.root = self.directory / "initrd-tree/files"
        self.binds: list[tuple[Path, str]] = []  # files of this machine, and the paths of their copies on the host
        self.file_system = "ext4"  # of /var/lib/blixard
        self.devices: list[str] = []  # the chipset always has Intel's TCO watchdog
        self.raw_disks: list[Path] = []  # files that are too large for `binds`, as /dev/vdc and so on
        self.kernel_parameters = [*KERNEL_PARAMETERS, OWN_ADDRESSES_ONLY]
        self.off_at: float | None = None  # on the observer's clock
        self._boot = boot
        self._process: subprocess.Popen[bytes] | None = None
        self._is_off = threading.Event()
        self._has_booted = False
        self._stderr = ""
        (self.root / "usr/local/bin").mkdir(parents=True)
        put(self.root / "etc/hostname", f"{name}\n")
        put(self.root / "etc/hosts", f"127.0.0.1 localhost\n{PREFIX}{number} {name}\n")
        # A partition cuts only the first cable.
        self._cables = [name, f"{name}+"]
        for cable in self._cables:
            run("ip", "-batch", "-", text=f"tuntap add {cable} mode tap\nlink set {cable} master {BRIDGE} up\n")

    def is_running(self) -> bool:
        return self._process is not None and not self._is_off.is_set()

    def power_on(self) -> None:
        if self._process is None:
            self._create_disks()
        self._commands, port = socket.socketpair()
        with port, (self.directory / "console.log").open("ab") as console:
            self._process = subprocess.Popen(self._command(port.fileno()), cwd=self.directory, pass_fds=[port.fileno()],
                                             stdin=subprocess.DEVNULL, stdout=console, stderr=console)
        self._has_booted = False
        self.off_at = None
        self._is_off.clear()
        threading.Thread(target=self._record_exit, args=[self._process], daemon=True).start()
        self.monitor = Monitor(str(self.directory / "qmp"))

    def _record_exit(self, process: subprocess.Popen[bytes]) -> None:
        process.wait()
        self.off_at = now()
        self._is_off.set()

    def _create_disks(self) -> None:
        create = [*program(self._boot.system, "qemu-img"), "create", "-f", "qcow2"]
        run(*create, "-F", "raw", "-b", str(self._boot.disk), f"{self.directory}/root.qcow2")
        run(*create, f"{self.directory}/data.qcow2", "6G")
        put(self.root / "etc/fstab", f"/dev/vdb /var/lib/blixard {self.file_system} x-systemd.makefs\n")
        for source, path in self.binds:
            copy = self.root / path.lstrip("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, copy)
        files = archive(self._boot.system, self.root.parent)
        (self.directory / "initrd").write_bytes(self._boot.initrd.read_bytes() + files)

    def _command(self, port: int) -> list[str]:
        command = [
            *qemu(self._boot.system), "-M", "q35", "-m", "2560", "-nodefaults", "-no-reboot", "-display", "none",
            "-uuid", str(uuid.uuid5(uuid.NAMESPACE_DNS, f"{self.name}.rig")),
            "-kernel", str(self._boot.kernel), "-initrd", "initrd",
            "-append", " ".join([*self.kernel_parameters, f"address={PREFIX}{self.number}"]),
            "-drive", "if=virtio,file=root.qcow2,discard=unmap", "-drive", "if=virtio,file=data.qcow2,discard=unmap",
            "-serial", "stdio", "-qmp", "unix:qmp,server=on,wait=off", "-chardev", f"socket,id=commands,fd={port}",
        ]
        for file in self.raw_disks:
            command += ["-drive", f"if=virtio,file={file},format=raw,readonly=on"]
        devices = ["virtio-rng", "virtio-serial", "virtserialport,chardev=commands", *self.devices]
        for index, cable in enumerate(self._cables, 1):
            command += ["-netdev", f"tap,id=net{index},ifname={cable},script=no,downscript=no"]
            devices.append(f"virtio-net,netdev=net{index},mac=52:54:00:12:{index:02x}:{self.number:02x},romfile=")
        return command + [argument for device in devices for argument in ("-device", device)]

    def connect(self) -> None:
        """Waits until the host runs commands. Only `start` boots it again, so that no reset goes unnoticed."""
        if self._process is None:
            self.power_on()
        if not self._has_booted:
            self._has_booted = self._reply(BOOT_TIMEOUT)[0] == 0
        if not (self._has_booted and self.is_running()):
            raise Failure(f"{self.name} is off\n{self.console()[-2000:]}")

    def run_command(self, command: str, timeout: float | None) -> tuple[int, str]:
        """Runs one command at a time. The timeout is in the host's seconds."""
        self._commands.sendall(f"{math.ceil(timeout or 0)}\0{command}\0".encode())
        return self._reply(timeout * SLOWDOWN + REPLY_TIMEOUT if timeout else None)

    def _reply(self, timeout: float | None) -> tuple[int, str]:
        self._commands.settimeout(timeout)
        reply = b""
        try:
            while reply.count(b"\0") < 3:
                received = self._commands.recv(1 << 16)
                if not received:
                    return GONE, ""
                reply += received
        except ConnectionResetError:
            return GONE, ""
        except BaseException:
            # A late reply would be taken for that of the next command.
            self.pull_plug()
            raise
        status, output, self._stderr, _ = reply.decode(errors="replace").split("\0")
        return int(status), output

    def last_stderr(self) -> str:
        return self._stderr.strip()

    def pull_plug(self) -> None:
        if self._process:
            self._process.kill()
            self.wait_off(10)

    def power_off(self, timeout: float) -> None:
        self.execute("systemctl poweroff")
        self.wait_off(timeout)

    def wait_off(self, timeout: float) -> int:
        assert self._process
        if not self._is_off.wait(timeout * SLOWDOWN):
            raise Failure(f"{self.name} is still running after {timeout} s")
        return self._process.returncode

    def reboot(self) -> None:
        self.execute("systemctl reboot")
        self.wait_off(60)
        self.power_on()

    def active_watchdogs(self) -> dict[str, int]:
        """Returns the timeout of each running watchdog device in seconds, by its identity."""
        _, listed = self.execute("for device in /sys/class/watchdog/*; do cat $device/{identity,state,timeout}; done")
        return {identity: int(timeout) for identity, timeout in re.findall(r"(.*)\nactive\n(\d+)", listed)}

    def wait_for_hardware_reset(self) -> float:
        """Waits until a hardware watchdog has reset the host, and returns when that happened."""
        self.wait_off(60)
        try:
            self.monitor.wait_for_event("WATCHDOG")
        except ValueError:
            raise Failure(f"{self.name} is off, but no hardware watchdog has fired\n{self.console()[-2000:]}") from None
        assert self.off_at
        return self.off_at

    def console(self) -> str:
        return (self.directory / "console.log").read_text(errors="replace") if self._process else ""

    def save_journal(self, into: Path) -> list[str]:
        """Saves the console and, if the host responds, its journal."""
        text = self.console()
        if self.is_running():
            with suppress(Failure, OSError):
                text += self.execute("journalctl --no-pager --output=short-monotonic", timeout=30)[1]
        into.parent.mkdir(parents=True, exist_ok=True)
        into.write_text(text)
        return text.splitlines()
