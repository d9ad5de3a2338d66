"""For tests: a host whose scripts run on this machine, with a temporary directory and stand-ins for programs."""

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from remote import Host


class LocalHostTest(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict(os.environ, PATH=f"{self.root}/bin:{os.environ['PATH']}"))
        os.environ.pop("SUDO_USER", None)
        self.program("ssh", "echo 'welcome {user}'; exec sh -eu")
        self.host = Host("alpha", "192.0.2.1")

    def write(self, name: str, text: str) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def program(self, name: str, script: str) -> None:
        self.write(f"bin/{name}", f"#!/bin/sh\n{script}\n").chmod(0o755)
