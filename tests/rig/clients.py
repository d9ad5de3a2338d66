"""Clients outside of the cluster that detect whether two replicas of a VM are ever down at the same time."""

import itertools

from external.load_balancer import Load

INTERVAL = 0.2  # seconds between two requests of one client
FAST_PORT = 7081  # see microvm/guest/identity.c


class Clients:
    """One client for each pair of these instances. It loses a request only while both are down."""

    def __init__(self, instances: list[str]) -> None:
        self._instances = instances
        self._loads = [Load(list(pair), INTERVAL, port=FAST_PORT) for pair in itertools.combinations(instances, 2)]
        for load in self._loads:
            load.start()

    @property
    def unanswered(self) -> dict[str, int]:
        """For each instance, the number of its requests that another replica served."""
        return {instance: sum(load.failed_over[instance] for load in self._loads) for instance in self._instances}

    def end(self) -> list[tuple[list[str], float]]:
        """Stops the clients. Returns each lost request: the pair that was down, and when."""
        for load in self._loads:
            load.end()
        return [(load.instances, sent) for load in self._loads for sent in load.lost]
