"""Tests of the rig's own code. They do not require root."""
