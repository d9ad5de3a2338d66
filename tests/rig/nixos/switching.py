"""The rules by which NixOS's switch-to-configuration treats services."""

from collections.abc import Iterable
from dataclasses import dataclass, field

# The text of a system's units and drop-ins, by their path in /etc/systemd/system.
Files = dict[str, str]
# (section, key) → values
Settings = dict[tuple[str, str], list[str]]

# Keys of [Unit] whose change restarts nothing.
IGNORED = {
    "X-Reload-Triggers", "Description", "Documentation", "OnFailure", "OnSuccess", "OnFailureJobMode", "IgnoreOnIsolate",
    "StopWhenUnneeded", "RefuseManualStart", "RefuseManualStop", "AllowIsolate", "CollectMode", "SourcePath",
}
# The end of a switch. It fails if any unit of the host has failed, or awaits its restart after a failure.
REPORT_FAILED_UNITS = """failed=
for unit in $(systemctl list-units --plain --no-legend --full --state=failed,auto-restart | cut -d' ' -f1); do
  if systemctl is-failed --quiet -- "$unit" || [ "$(systemctl show -P ExecMainStatus -- "$unit")" != 0 ]; then
    failed="${failed:+$failed, }$unit"
  fi
done
[ -z "$failed" ] || { echo "warning: the following units failed: $failed" >&2; exit 4; }
"""


@dataclass
class Plan:
    """What a switch does with the services that have changed or are gone."""

    stop: list[str] = field(default_factory=list)
    restart: list[str] = field(default_factory=list)
    skip: list[str] = field(default_factory=list)


def plan(active: Iterable[str], old: Files, new: Files) -> Plan:
    """Returns what a switch between two systems does with the active services."""
    result = Plan()
    for unit in active:
        name, at, _ = unit.partition("@")
        base = f"{name}@.service" if at and unit not in old | new else unit
        if base not in old:
            continue
        before = _settings(old, unit, base)
        loses_drop_ins = base != unit and _drop_ins(old, unit) and not _drop_ins(new, unit)
        if loses_drop_ins or base not in new:
            (result.stop if _flag(before, "Unit", "X-StopOnRemoval") else result.skip).append(unit)
            continue
        after = _settings(new, unit, base)
        if after == before:
            continue
        if not _flag(after, "Service", "X-RestartIfChanged") or _flag(after, "Unit", "X-OnlyManualStart", default=False):
            result.skip.append(unit)
        elif _flag(after, "Service", "X-StopIfChanged"):
            result.stop.append(unit)
        else:
            result.restart.append(unit)
    return result


def locked(command: str) -> str:
    """Returns a command that runs `command` under the lock that a switch holds from its start to its end."""
    return f"mkdir -p /run/nixos && flock /run/nixos/switch-to-configuration.lock {command}"


def _drop_ins(files: Files, unit: str) -> list[str]:
    return [text for path, text in sorted(files.items()) if path.startswith(f"{unit}.d/")]


def _settings(files: Files, unit: str, base: str) -> Settings:
    texts = [files[base], *_drop_ins(files, base), *(_drop_ins(files, unit) if unit != base else [])]
    settings: Settings = {}
    section = ""
    for line in "\n".join(texts).splitlines():
        key, equals, value = line.partition("=")
        if line.startswith("["):
            section = line.strip("[]")
        elif equals and section != "Install" and not (section == "Unit" and key in IGNORED):
            settings.setdefault((section, key), []).append(value)
    return settings


def _flag(settings: Settings, section: str, key: str, *, default: bool = True) -> bool:
    values = settings.get((section, key))
    return values[-1] in ("1", "yes", "true", "on") if values else default
