"""Copies store paths to all hosts in parallel.

Store images go first, as differences. That only saves traffic: `nix copy` then sends whatever a host still lacks.
"""

import contextlib
import secrets
import sys
import tempfile
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from remote import COPY_HINT, Failure, Host
from store_images import ImageReceiver, StoreImage, images_in

MAX_PARALLEL_HOSTS = 8


def copy_to_hosts(paths: dict[Host, list[str]], what: str, consequence: str) -> None:
    """Gives each host the closure of its paths. An error has the form "cannot copy `what`; `consequence`"."""
    failures = {host: Failure(f"{host.name}: cannot copy {what}; {consequence}", COPY_HINT) for host in paths}
    for host in paths:
        host.say(f"copying {what}")
        # A connection may have expired during the build, and parallel logins would all prompt on one terminal.
        host.run("log in", "true")

    copy_id = secrets.token_hex(8)
    receivers = {host: ImageReceiver(host, copy_id) for host in paths}

    def complete(host: Host) -> None:
        host.receive(paths[host], failures[host])
        # The host's connection may expire while slower hosts are served.
        receivers[host].close()

    try:
        on_each(paths, lambda host: receivers[host].expect(images_in(paths[host])))
        for image in sorted({image for receiver in receivers.values() for image in receiver.missing}):
            send_image(image, receivers, failures)
        on_each(paths, complete)
    finally:
        on_each(paths, lambda host: receivers[host].close())


def send_image(image: StoreImage, receivers: dict[Host, ImageReceiver], failures: dict[Host, Failure]) -> None:
    """Sends an image to the hosts that lack it. They share one archive, so the workstation needs space for one image."""
    hosts = [host for host, receiver in receivers.items() if image in receiver.missing]
    if not hosts:
        return

    with contextlib.ExitStack() as cleanup:
        try:
            archive = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="blixard-")), "image.nar")
            image.write_archive(archive)
        except (Failure, OSError) as error:
            for host in hosts:
                receivers[host].give_up(error)
            return
        on_each(hosts, lambda host: receivers[host].receive(image, archive, failures[host]))


def on_each(hosts: Iterable[Host], step: Callable[[Host], None]) -> None:
    """Runs a step for the hosts in parallel. After all have ended, it raises the last failure and prints the others."""
    pool = ThreadPoolExecutor(MAX_PARALLEL_HOSTS)
    try:
        futures = [pool.submit(step, host) for host in hosts]
        errors = [error for future in futures if (error := future.exception())]
    finally:
        pool.shutdown(cancel_futures=True)

    for error in errors[:-1]:
        print(error, file=sys.stderr, flush=True)
    if errors:
        raise errors[-1]
