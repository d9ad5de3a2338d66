"""Sends a guest's store image to a host as its differences from an image that the host has, the *basis*.

    workstation                    host
    image ──▶ archive ── rsync ──▶ a binary cache with that archive ── nix copy ──▶ store
                           ▲
                           └────── basis

The basis decides only how much is sent. The host's Nix registers an image only if it has the workstation's hash.
"""

import contextlib
import json
import re
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path

from nix_json import PathInfo
from remote import NIX_FEATURES, Failure, Host, script_file, try_nix

IMAGE_NAME = re.compile(r"microvm-store-disk\.(erofs|squashfs)")
COPIES = "/nix/var/nix/gcroots/blixard-copies"
# The block size of erofs. rsync's default grows with the file, and sends more than twice as much.
BLOCK_BYTES = 4096


@dataclass(frozen=True, order=True)
class StoreImage:
    # The name of the runner's script that refers to the image. It identifies the VM, because all images have the same name.
    referrer: str
    path: str
    archive_bytes: int
    # The image's description in a binary cache, without a URL.
    narinfo: str

    def write_archive(self, target: Path) -> None:
        """Writes the image as a Nix archive. Nix reads it, because the store's files need not be at their store paths."""
        with target.open("wb") as archive:
            done = subprocess.run(["nix", "store", "dump-path", self.path, *NIX_FEATURES], stdout=archive,
                                  stderr=subprocess.PIPE, errors="replace", check=False)
        if done.returncode:
            raise Failure(f"cannot write {target}: {done.stderr.strip()}", "set TMPDIR to a directory with more space")


def images_in(paths: list[str]) -> set[StoreImage]:
    """Returns the images in the closure of these paths, or none if Nix fails, which the copy then reports."""
    listed = json.loads(try_nix("path-info", "--json", "--recursive", *paths) or "{}")
    # Lix, and Nix before 2.19, print a list.
    closure: dict[str, PathInfo] = listed if isinstance(listed, dict) else {info["path"]: info for info in listed}
    scripts = {path: info for path, info in closure.items() if name_of(path).startswith("microvm-")}

    images = set()
    for path, info in closure.items():
        # A path can enter a store only after its references. The images of microvm.nix have none.
        if IMAGE_NAME.fullmatch(name_of(path)) and not info["references"]:
            referrers = [name_of(script) for script in scripts if path in scripts[script]["references"]]
            images.add(StoreImage(min(referrers, default=""), path, info["narSize"], narinfo_of(path, info)))
    return images


def name_of(path: str) -> str:
    """Returns the name of a store path, without its hash."""
    return Path(path).name.partition("-")[2]


def narinfo_of(path: str, info: PathInfo) -> str:
    """Returns a .narinfo file without a URL. It has all that `nix copy` would give the host, including the signatures."""
    fields = [("StorePath", path), ("Compression", "none"), ("NarHash", info["narHash"]), ("NarSize", info["narSize"]),
              ("Deriver", Path(info.get("deriver") or "").name), ("CA", info.get("ca"))]
    fields += [("Sig", signature) for signature in info.get("signatures", [])]
    return "".join(f"{key}: {value}\n" for key, value in fields if value)


class ImageReceiver:
    """A host during one copy. GC roots keep its images until `close`, because their runners arrive later."""

    def __init__(self, host: Host, copy_id: str) -> None:
        # The images that the host lacks and that this object should send.
        self.missing: set[StoreImage] = set()
        self._host = host
        self._directory = f"{COPIES}/{copy_id}"
        self._has_directory = False

    def expect(self, images: set[StoreImage]) -> None:
        """Adds the GC roots of the images that the host needs, and finds those that it lacks."""
        if not images:
            return
        self._has_directory = True
        lacking = self._host.read("look for store images", self._script("expect", *(image.path for image in images))).split()
        self.missing = {image for image in images if image.path in lacking}

    def receive(self, image: StoreImage, archive: Path, uncopied: Failure) -> None:
        """Sends an image's differences. A host without a basis gets the whole image at once, as the basis of the next."""
        try:
            script = self._script("basis", image.path, image.referrer, str(image.archive_bytes))
            if basis := self._host.read("receive differences", script).strip():
                self._send_differences(image, archive, Path(basis))
                return
        except (Failure, OSError) as error:
            self.give_up(error)
            return
        self._host.receive([image.path], uncopied)

    def give_up(self, error: Failure | OSError) -> None:
        """Leaves the remaining images to `nix copy`."""
        cause = error.message.removeprefix(f"{self._host.name}: ") if isinstance(error, Failure) else str(error)
        for line in f"warning: copying whole store images: {cause}".splitlines():
            self._host.say(line)
        self.missing = set()

    def close(self) -> None:
        """Removes the GC roots. If the host is unreachable, a later copy does that."""
        if self._has_directory:
            self._has_directory = False
            with contextlib.suppress(Failure):
                self._host.run("remove GC roots", self._script("close"), may_log_in=False)

    def _send_differences(self, image: StoreImage, archive: Path, basis: Path) -> None:
        host = self._host
        host.say(f"copying the differences of {image.path}")
        # rsync reads the basis in place, because --copy-dest makes it look there for a file with the name of its target.
        command = ["rsync", "--compress", "--ignore-times", f"--block-size={BLOCK_BYTES}", f"--copy-dest={basis.parent}",
                   f"--rsh={shlex.join(['ssh', *host.ssh_options])}",
                   f"--rsync-path={'rsync' if host.user == 'root' else 'sudo -n rsync'}",
                   str(archive), f"{host.user}@{host.bracketed}:{self._directory}/cache/{basis.name}"]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", check=False)
        if done.returncode:
            raise Failure(f"rsync exited with status {done.returncode}: {done.stderr.strip()}", "deploy again")

        host.run("import the store image", self._script("import", image.path, f"{image.narinfo}URL: {basis.name}"))

    def _script(self, action: str, *arguments: str) -> str:
        return script_file("store_images.sh", action, self._directory, *arguments)
