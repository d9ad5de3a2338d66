"""Reads the cluster's status, and decides whether a deployment has succeeded."""

import json
import shlex
import sys
import time
from collections.abc import Callable
from typing import Any

from agent_json import ManifestCheck, ManifestListing, Port, Status, Subject, VolumeJob
from declared import declared_path
from remote import Failure, Host, printable

# The code and the subject of each.
Errors = set[tuple[str, str]]
FAILED_UPDATES = {"update-blocked", "update-halted", "update-rolled-back"}
HELD_UPDATE = "update-held"
CRASHES = {"instance-crash-loop", "instance-failed"}
POLL_SECONDS = 1


def report(hosts: list[Host], known: Errors, timeout: int, vms: list[str] | None = None) -> None:
    """Waits for the cluster, and prints its status and its services. Fails unless it runs what the hosts declare.

    With `vms`, other VMs count only by their new errors.
    """
    print("waiting for the cluster", flush=True)
    is_current = wait_for_manifest(hosts[0], timeout)
    status = wait_for_status(hosts[0], lambda seen: not is_current or has_ended(only(vms, seen), hosts, known), timeout)
    status = only(vms, status)
    print("\n" + printable(hosts[0].run("read the status", "blixard status 2>&1 || true")))
    for service in status.get("services", []):
        for port in service["ports"]:
            for address in [port["address"]] if port["address"] else [host.bracketed for host in hosts]:
                print(printable(f"{service['vm']}: {endpoint(address, port)}"))
    sys.stdout.flush()

    done = "all hosts have switched" if vms is None else "all hosts declare the change"
    if has_quorum(status) and not is_current:
        raise Failure(f"{done}, but the cluster runs another manifest than theirs",
                      f"follow the hints in the status; on {hosts[0].name}, `blixard manifest ls` shows who has applied it")
    if any(code in FAILED_UPDATES for code, _ in errors_of(status)):
        raise Failure(f"{done}, but the update of a VM has failed", "follow the hints in the status")
    if held := held_updates(status):
        raise Failure(f"{done}, but the update of {printable(', '.join(held))} waits", printable("; ".join(held.values())))
    if not is_ready(status, hosts, known):
        raise Failure(f"{done}, but the cluster is still updating or not healthy",
                      "follow the hints in its status; to wait longer, use --timeout")


def only(vms: list[str] | None, status: Status) -> Status:
    """Returns the status without the instances and the updates of other VMs."""
    if vms is None:
        return status
    updates = [update for update in status.get("updates", []) if update["vm"] in vms]
    problems = [each for each in status.get("problemDetails", [])
                if each["code"] not in {*FAILED_UPDATES, HELD_UPDATE} or vm_of(each["subject"]) in vms]
    instances = [instance for instance in status.get("vms", []) if instance["name"] in vms]
    return status | {"vms": instances, "updates": updates, "problemDetails": problems}


def vm_of(subject: Subject) -> str:
    name = subject["name"] or ""
    return name.rpartition("-")[0] if subject["kind"] == "instance" else name


def wait_for_manifest(host: Host, timeout: int) -> bool:
    """Returns whether the host's manifest has become current. Accepts it if it stays pending although most hosts offer it.

    The cluster returns to an earlier manifest by itself only if the host that completes the majority has declared the
    current one. That is not so after an interrupted deployment, `blixard apply` or `blixard manifest rollback`.
    """
    wanted = manifest_hash(host, declared_path(host))

    def is_current() -> bool:
        return wanted is not None and current_hash(host) == wanted

    def offering() -> list[str]:
        return [each["node"] for each in list_manifests(host).get("held", []) if each["hash"] == wanted]

    def is_decided(status: Status) -> bool:
        return has_quorum(status) and (is_current() or 2 * len(offering()) > len(status["nodes"]))

    if is_decided(wait_for_status(host, is_decided, timeout)) and (nodes := offering()):
        # It fails if the cluster has applied the manifest meanwhile.
        host.run("accept the manifest", f"blixard manifest accept --yes {shlex.quote(nodes[0])} || true")
    return is_current()


def wait_for_status(host: Host, condition: Callable[[Status], bool], timeout: int) -> Status:
    """Returns the first status that meets the condition, or the last one before the timeout.

    The timeout starts again whenever a volume job of a starting instance makes progress.
    """
    deadline = time.monotonic() + timeout
    earlier: dict[str, int] = {}
    while not condition(status := read_status(host)):
        for job, done in awaited_jobs(status):
            if job["id"] not in earlier:
                print(printable(f"waiting for the {job['operation']} of {job['instance']}"), flush=True)
            elif earlier[job["id"]] != done:
                deadline = time.monotonic() + timeout
            earlier[job["id"]] = done
        if time.monotonic() >= deadline:
            break
        time.sleep(POLL_SECONDS)
    return status


def awaited_jobs(status: Status) -> list[tuple[VolumeJob, int]]:
    """Returns the running jobs that may delay a start, such as the snapshot before an update, and their finished bytes."""
    starting = {vm["instance"] for vm in status.get("vms", []) if vm["state"] == "starting"}
    return [(job, progress["doneBytes"]) for job in status.get("volumeJobs", [])
            if (progress := job.get("progress")) and job["instance"] in starting]


def query(host: Host, command: str) -> Any:  # noqa: ANN401 (any JSON)
    return json.loads(host.read("read the status", f"blixard {command} --json || true") or "{}")


def read_status(host: Host) -> Status:
    status: Status = query(host, "status")
    return status


def list_manifests(host: Host, *, may_be_stale: bool = False) -> ManifestListing:
    listing: ManifestListing = query(host, "manifest ls --stale" if may_be_stale else "manifest ls")
    return listing


def find_member(hosts: list[Host]) -> tuple[Host, Status]:
    """Returns the host that knows the most about the cluster, and its status. A host may be new, or its agent down."""
    statuses = {}
    for host in hosts:
        statuses[host] = read_status(host)
        if has_quorum(statuses[host]):
            return host, statuses[host]
    return max(statuses.items(), key=lambda each: len(each[1].get("nodes", [])))


def current_hash(host: Host) -> str | None:
    heads = list_manifests(host).get("heads")
    return heads[-1]["hash"] if heads else None


def manifest_hash(host: Host, path: str) -> str | None:
    check: ManifestCheck = query(host, f"check-manifest {shlex.quote(path)}")
    return check.get("hash")


def has_quorum(status: Status) -> bool:
    cluster = status.get("cluster")
    return bool(cluster and cluster.get("quorum"))


def has_members(status: Status, hosts: list[Host]) -> bool:
    return has_quorum(status) and {node["name"] for node in status["nodes"]} >= {host.name for host in hosts}


def errors_of(status: Status) -> Errors:
    problems = status.get("problemDetails", [])
    return {(each["code"], json.dumps(each["subject"])) for each in problems if each["severity"] == "error"}


def update_states(status: Status) -> set[str]:
    """Leaves out the updates of stopped VMs, which wait for their start."""
    started = {vm["name"] for vm in status.get("vms", []) if vm["state"] != "stopped"}
    return {update["state"] for update in status.get("updates", []) if update["vm"] in started}


def held_updates(status: Status) -> dict[str, str]:
    """Returns the next step for each update that the cluster or a host holds back, such as one that would leave data."""
    waiting = [update for update in status.get("updates", []) if update["state"] == "waiting"]
    held = {update["vm"]: reason for update in waiting if (reason := update.get("reason"))}
    problems = [each for each in status.get("problemDetails", []) if each["code"] == HELD_UPDATE]
    return held | {vm_of(each["subject"]): each["hint"] or "" for each in problems}


def has_ended(status: Status, hosts: list[Host], known: Errors) -> bool:
    # A VM that an operator has rolled back is in the same state as after a failure, but has no such problem.
    has_failed = any(code in ("update-halted", "update-rolled-back") for code, _ in errors_of(status))
    if has_failed and update_states(status) & {"halted", "returned"}:
        return True

    # The new replicas of an update that is held back stay pending, so only the other VMs are awaited.
    held = held_updates(status)
    instances = [instance for instance in status.get("vms", []) if instance["name"] not in held]
    problems = [each for each in status.get("problemDetails", []) if vm_of(each["subject"]) not in held]
    return is_ready(status | {"vms": instances, "problemDetails": problems}, hosts, known)


def is_ready(status: Status, hosts: list[Host], known: Errors) -> bool:
    """`known` has the errors from before the deployment, which do not count against it."""
    # A crashing instance alternates between several states and errors.
    crashing = {subject for code, subject in known if code in CRASHES}
    excused = {json.loads(subject)["name"] for subject in crashing}
    return (
        has_members(status, hosts)
        and not update_states(status) & {"going", "returning"}
        and all(subject in crashing and code.startswith("instance-") for code, subject in errors_of(status) - known)
        and all(vm["state"] not in ("pending", "starting") or vm["instance"] in excused for vm in status["vms"]))


def endpoint(address: str, port: Port) -> str:
    scheme = {("tcp", 80): "http", ("tcp", 443): "https"}.get((port["protocol"], port["guestPort"]))
    if not scheme:
        return f"{address}:{port['port']}/{port['protocol']}"
    return f"{scheme}://{address}/" if port["port"] == port["guestPort"] else f"{scheme}://{address}:{port['port']}/"
