"""Selects what a run of tests/all does. That script describes the arguments."""

import argparse
import re
from dataclasses import dataclass

from suite.catalog import on_request, scenario_directories
from suite.jobs import SCENARIO
from suite.weights import ALONE, weight_of

# The groups of checks that are not scenarios. tests/all has the checks of each.
QUICK_GROUPS = ["lints", "rust", "rules"]
OTHER_GROUPS = ["simulations", "packaging", "evaluation"]

# The scenarios of tests/quick, by the guarantee in ARCHITECTURE.md that they show.
QUICK_SCENARIOS = {
    "A VM instance never runs on two hosts at once": [
        "a_lost_hosts_vms_run_elsewhere",
        "a_host_that_is_cut_off_stops_in_time",
        "a_guest_migrates_with_its_store_and_secret",
    ],
    "Durability": [
        "the_leaders_host_powers_off",
        "a_replicated_write_survives_a_power_cut",
        "an_incremental_backup_is_restored",
    ],
    "VMs outlive the control plane": [
        "a_switch_restarts_the_agent_alone",
        "without_a_quorum_automatic_vms_stop",
        "a_dead_vm_is_restarted",
    ],
    "Maintenance keeps replicas available": [
        "a_drained_host_is_empty",
        "a_changed_vm_is_updated_one_replica_at_a_time",
        "the_templates_service_fails_over",
    ],
    "Forward only": ["a_restore_downgrades_no_vm"],
    "Explainability": ["a_host_without_room_gets_nothing"],
}
QUICK = {*QUICK_GROUPS, *(name for names in QUICK_SCENARIOS.values() for name in names)}

# A part of tests/build → what a scenario that waits for it has in its script
BUILDS = {"next-level": re.compile(r"\bupgrade\("), "checker": re.compile("history-checker")}


@dataclass(frozen=True)
class Shard:
    number: int
    count: int

    @classmethod
    def parse(cls, text: str) -> "Shard":
        """Parses K/N."""
        found = re.fullmatch(r"([0-9]+)/([0-9]+)", text)
        if not found or not 1 <= int(found[1]) <= int(found[2]):
            raise argparse.ArgumentTypeError(f"expected K/N with K from 1 to N, such as 2/3, but found {text!r}")
        return cls(int(found[1]), int(found[2]))


class Suite:
    """The groups and scenarios of tests/all."""

    def __init__(self) -> None:
        excluded = on_request()
        directories = {name: path for name, path in scenario_directories().items() if name not in excluded}
        self.areas = {name: path.parent.name for name, path in directories.items()}
        self.scripts = {name: (path / "scenario.py").read_text() for name, path in directories.items()}

    def in_order(self, scenarios: list[str]) -> list[str]:
        """Sorts long scripts first, so that short ones fill the gaps. Those that run alone go last."""
        return sorted(scenarios, key=lambda name: (weight_of(SCENARIO + name) == ALONE, -len(self.scripts[name])))

    def build_for(self, name: str) -> str:
        """Returns the part of tests/build that a group or scenario needs besides the agent, or an empty string."""
        script = self.scripts.get(name, "")
        return next((build for build, pattern in BUILDS.items() if pattern.search(script)), "")

    def names(self, areas: list[str]) -> list[str]:
        """Returns the groups and scenarios of these areas, or of all. A group is an area of its own."""
        names = [*QUICK_GROUPS, *OTHER_GROUPS, *self.in_order(list(self.scripts))]
        return [name for name in names if not areas or self.areas.get(name, name) in areas]

    def shard(self, names: list[str], shard: Shard) -> list[str]:
        """Deals the names to the shards in turn, and returns those of one shard.

        What tests/quick runs is dealt separately, so that --without-quick moves nothing to another shard.
        """
        chosen = set[str]()
        for is_quick in (True, False):
            # The scenarios that need the same build stay together, so that only one shard pays for it.
            bundles: dict[str, list[str]] = {}
            for name in names:
                if (name in QUICK) == is_quick:
                    bundles.setdefault(self.build_for(name) or name, []).append(name)
            chosen.update(*list(bundles.values())[shard.number - 1::shard.count])
        return [name for name in names if name in chosen]

    def describe(self, names: list[str]) -> list[str]:
        """Returns the lines that tests/queue/print_selection.py prints."""
        groups = [name for name in names if name not in self.scripts]
        scenarios = [name for name in names if name in self.scripts]

        needs = {self.build_for(name) for name in scenarios} - {""}
        if any("from browser import" in self.scripts[name] for name in scenarios):
            needs.add("browser")
        return [*groups, *sorted(needs), *(f"{SCENARIO}{name} {self.build_for(name)}".rstrip() for name in scenarios)]


def select(suite: Suite, arguments: list[str]) -> list[str]:
    """Returns the groups and scenarios that the arguments select. Exits with 2 if they are invalid, or select nothing."""
    parser = argparse.ArgumentParser("tests/all", usage="see tests/all --help", add_help=False, allow_abbrev=False)
    parser.add_argument("areas", nargs="*")
    parser.add_argument("--scenarios", nargs="+")
    parser.add_argument("--shard", type=Shard.parse)
    speed = parser.add_mutually_exclusive_group()
    speed.add_argument("--quick", action="store_true")
    speed.add_argument("--without-quick", action="store_true")
    options = parser.parse_intermixed_args(arguments)

    areas = [*QUICK_GROUPS, *OTHER_GROUPS, *sorted(set(suite.areas.values()))]
    if unknown := set(options.areas) - set(areas):
        parser.error(f"unknown area {', '.join(sorted(unknown))}; the areas are {', '.join(areas)}")
    if unknown := set(options.scenarios or []) - set(suite.scripts):
        parser.error(f"unknown scenario {', '.join(sorted(unknown))}; see the folders in tests/scenarios")

    names = suite.names(options.areas)
    if options.scenarios:
        names = [name for name in names if name in options.scenarios]
    if options.quick or options.without_quick:
        names = [name for name in names if (name in QUICK) == options.quick]
    if options.shard:
        names = suite.shard(names, options.shard)
    if not names:
        parser.error("these arguments select no test")
    return names
