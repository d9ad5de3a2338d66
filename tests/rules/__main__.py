"""Sends real packets through the rulesets in agent/net/tests/network. It needs root, and takes unittest's options."""

import sys
import unittest
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "rig"))

unittest.main(module=None, argv=[sys.argv[0], "discover", "--start-directory", str(HERE), *sys.argv[1:]])
