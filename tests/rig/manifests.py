"""Changes the manifest that hosts boot with. One that a scenario applies later is outdated by the next boot of a host."""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from machine import BaseMachine

MANIFEST = "etc/blixard/manifest.json"


def amend(hosts: Sequence[BaseMachine], vm: str, **fields: object) -> None:
    """Sets fields of a VM, before the hosts boot."""
    for host in hosts:
        manifest = json.loads((host.root / MANIFEST).read_text())
        manifest["vms"][vm] |= fields
        (host.root / MANIFEST).write_text(json.dumps(manifest))


def set_lease(hosts: Sequence[BaseMachine], preset: str) -> None:
    """Sets the cluster's lease, before the hosts boot."""
    for host in hosts:
        manifest = json.loads((host.root / MANIFEST).read_text())
        manifest["cluster"]["lease"] = preset
        (host.root / MANIFEST).write_text(json.dumps(manifest))


def remove(hosts: Sequence[BaseMachine]) -> None:
    """Makes the hosts declare nothing, so that they follow what the scenario applies."""
    for host in hosts:
        config = host.root / "etc/blixard/config.toml"
        config.write_text(re.sub(r"\[manifest]\npath = .*", "", config.read_text()))


@contextmanager
def without_vms(hosts: Sequence[BaseMachine]) -> Iterator[None]:
    """Hosts that boot in this block declare no VMs, so that `declare_anew` starts each guest only once."""
    texts = {host: (host.root / MANIFEST).read_text() for host in hosts}
    for host, text in texts.items():
        (host.root / MANIFEST).write_text(json.dumps(json.loads(text) | {"vms": {}}))
    yield
    for host, text in texts.items():
        host.wait_for_file("/run/blixard/offered")
        (host.root / MANIFEST).write_text(text)
