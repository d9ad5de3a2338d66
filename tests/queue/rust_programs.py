"""Reads cargo's JSON messages, and prints the name, working directory and path of each test program, separated by tabs."""

import json
import sys
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Program:
    crate: Path
    target: str  # "lib", "bin" or the name of an integration test
    path: Path

    def rank(self) -> tuple[bool, int]:
        """Puts long programs first."""
        return self.target in ("lib", "bin"), -self.path.stat().st_size


def main() -> None:
    programs = []
    for message in map(json.loads, sys.stdin):
        if message.get("executable") and message["profile"]["test"]:
            kind = message["target"]["kind"][0]
            target = message["target"]["name"] if kind == "test" else kind
            programs.append(Program(Path(message["manifest_path"]).parent, target, Path(message["executable"])))
    if not programs:
        sys.exit("cargo has listed no test programs")
    for program in sorted(programs, key=Program.rank):
        print(f"{program.crate.name}/{program.target}", program.crate, program.path, sep="\t")


if __name__ == "__main__":
    main()
