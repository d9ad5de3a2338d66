"""An emulated USB serial adapter (0403:6001) for a host that has `CONTROLLER` among its devices."""

import socket
import threading
from contextlib import suppress

from kvm.machine import KvmMachine

CONTROLLER = "qemu-xhci"


class SerialAdapter:
    """Is plugged in from its creation, and answers each line with its serial number."""

    def __init__(self, host: KvmMachine, serial: str, port: int) -> None:
        self._host = host
        self._id = f"{serial}-{port}"
        path = str(host.directory / self._id)
        server = {"addr": {"type": "unix", "data": {"path": path}}, "server": True, "wait": False}
        host.monitor.execute("chardev-add", {"id": self._id, "backend": {"type": "socket", "data": server}})
        device = {"driver": "usb-serial", "id": self._id, "chardev": self._id, "serial": serial, "port": str(port)}
        host.monitor.execute("device_add", device)
        threading.Thread(target=_answer, args=[path, serial], daemon=True).start()

    def unplug(self) -> None:
        self._host.monitor.execute("device_del", {"id": self._id})


def _answer(path: str, serial: str) -> None:
    with socket.socket(socket.AF_UNIX) as line, suppress(ConnectionError):
        line.connect(path)
        for _ in line.makefile("rb"):
            line.sendall(f"{serial}\n".encode())
