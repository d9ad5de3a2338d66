"""Runs the commands with which a runner creates the root volume, as the module renders them. Does not require root."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from guests.root_volume import preparation

# mke2fs writes the superblock last. The image is the last argument.
INTERRUPTED_MKFS = """#!/bin/sh
for image; do :; done
echo inodes | dd of="$image" bs=4096 seek=100 conv=notrunc status=none
kill -KILL $PPID
"""


class Creation(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.image = self.directory / "blixard-root.img"

    def start(self, path: str = "/usr/bin") -> int:
        command = ["bash", "-c", preparation()]
        return subprocess.run(command, cwd=self.directory, env={"PATH": path}, capture_output=True, check=False).returncode

    def label(self) -> str:
        return subprocess.run(["/usr/sbin/e2label", self.image], capture_output=True, text=True, check=False).stdout.strip()

    def test_the_start_after_an_interrupted_mkfs_creates_the_file_system(self) -> None:
        mkfs = self.directory / "mkfs.ext4"
        mkfs.write_text(INTERRUPTED_MKFS)
        mkfs.chmod(0o755)
        self.assertEqual(self.start(f"{self.directory}:/usr/bin"), -9)

        self.assertEqual(self.start(), 0)
        self.assertEqual(self.label(), "blixard-root")

    def test_an_existing_image_is_never_formatted(self) -> None:
        self.image.write_text("damaged")
        self.assertEqual(self.start(), 0)
        self.assertEqual(self.image.read_text(), "damaged")

    def test_the_image_is_created_where_a_link_leads(self) -> None:
        self.image.symlink_to("elsewhere")
        self.assertEqual(self.start(), 0)
        self.assertEqual((self.image.readlink().name, self.label()), ("elsewhere", "blixard-root"))
