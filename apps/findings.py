"""What the survey cannot keep of a host."""

from dataclasses import dataclass, field

from remote import printable


@dataclass
class Findings:
    """A gap may cost the host its boot, its data or its network, and stops the survey. A warning does not."""

    gaps: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def stop(self, cause: str, options: str) -> None:
        """`options` names the part of the host's old configuration that closes the gap."""
        if (gap := printable(f"{cause}; it needs {options}")) not in self.gaps:
            self.gaps.append(gap)

    def warn(self, text: str) -> None:
        self.warnings.append(printable(text))
