"""Finds, selects and schedules the scenarios and the other checks."""
