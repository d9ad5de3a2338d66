"""What systems.sh reports about a host, its booted system and its new system."""

import re
from collections import defaultdict
from dataclasses import dataclass

# The text of each key of systems.sh, which is empty if the key is missing.
Texts = defaultdict[str, str]
TAG = re.compile(r'^((?:PART)?(?:UUID|LABEL))="?([^"]*)"?$')


@dataclass(frozen=True)
class Loss:
    # It completes "the new system". It has no store path, so that an acknowledgement outlasts an update.
    text: str
    # Whether the host may need it to boot or to be reached.
    is_critical: bool = True
    # Whether only the login after a switch shows that it is harmless.
    needs_login: bool = False


@dataclass(frozen=True)
class Systems:
    booted: Texts
    new: Texts
    host: Texts

    def device(self, name: str) -> str:
        """Returns the same value for all names of a block device, or else the name as a path."""
        path = TAG.sub(lambda tag: f"/dev/disk/by-{tag[1].lower()}/{tag[2]}", name)
        path = path.replace(r"\040", r"\x20")
        return next((row[0] for row in rows(self.host["devices"]) if row[1:] == [path]), path)


def parse_subjects(output: str) -> defaultdict[str, Texts]:
    """Reads lines of the form `SUBJECT.KEY VALUE`."""
    subjects: defaultdict[str, Texts] = defaultdict(lambda: defaultdict(str))
    for subject, key, value in re.findall(r"^(\w+)\.(\S+) (.*\n)", output, re.MULTILINE):
        subjects[subject][key] += value
    return subjects


def parse_systems(output: str) -> Systems:
    subjects = parse_subjects(output)
    return Systems(subjects["booted"], subjects["new"], subjects["host"])


def rows(text: str) -> list[list[str]]:
    """Returns the fields of each line, without comments and empty lines."""
    return [fields for line in text.splitlines() if (fields := line.split()) and not fields[0].startswith("#")]
