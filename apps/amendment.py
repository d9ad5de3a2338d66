"""Replaces the entries of some VMs in a manifest, unless hosts or other VMs depend on the change."""

from collections import Counter
from collections.abc import Mapping

from manifest_json import DeployedSummaries, EvaluatedVms, Manifest, Part, Summary, Vms
from remote import Failure

FULL_DEPLOYMENT = "deploy without --vm"
# The attributes of a manifest that are computed from the VMs.
OF_VMS = ("firewalls", "services", "vms")
# What each attribute of a VM's summary describes, in the order of a message. `needs` has its own words.
TOPICS = {
    "host": "pinned host",
    "replicas": "replicas",
    "privateNetworks": "networks",
    "addressedNetworks": "networks",
    "interfaces": "interfaces",
    "renamedInterfaces": "interfaces",
    "isBridged": "interfaces",
    "staticAddresses": "addresses",
    "hasAddress": "addresses",
    "forwardedPorts": "forwarded ports",
    "service": "service",
    "firewall": "firewall",
    "shareSockets": "shares",
    "vsockCids": "vsock CID",
    "imageUsb": "USB devices",
    "uses": "host devices, disks or shares",
    "sharedInstances": "shared storage",
    "writtenImages": "disks",
    "isReplicated": "replication of volumes",
    "losesFailover": "failover of the root volume",
    "isPrebuilt": "kind of guest",
}
NEEDS = {"file": "secret", "directory": "share", "link": "macvtap link", "mount": "shared storage", "usb": "USB device"}


class NeedsFullDeployment(Failure):
    def __init__(self, message: str, hint: str = FULL_DEPLOYMENT) -> None:
        super().__init__(message, hint)


def amend(manifest: Manifest, deployed: DeployedSummaries, source: EvaluatedVms[Part], names: list[str]) -> Manifest:
    """Returns the manifest with the entries that these VMs have in the source."""
    for name in names:
        require_declared(name, deployed, source)
    if source["modulesHash"] != deployed["modulesHash"]:
        raise NeedsFullDeployment("the flake has another version of Blixard than the hosts")
    settings = {key: value for key, value in manifest.items() if key not in OF_VMS}
    if keys := differing_keys(settings, source["clusterSettings"]):
        if keys == ["cluster"]:
            keys = [f"cluster.{key}" for key in differing_keys(manifest["cluster"], source["clusterSettings"]["cluster"])]
        raise NeedsFullDeployment(f"settings of the whole cluster have changed: {', '.join(keys)}")

    for name in names:
        if topics := changed_topics(deployed["summaries"][name], source["parts"][name]["summary"]):
            raise NeedsFullDeployment(f"hosts or other VMs depend on these changes of {name}: {', '.join(topics)}")

    vms = manifest["vms"] | {name: source["parts"][name]["entry"] for name in names}
    for runner, count in Counter(runners_of(vms)).items():
        if count > 1:
            raise Failure(f"two instances would have the runner {runner}", "list every runner once")
    return manifest | {"vms": vms}


def require_declared(name: str, deployed: DeployedSummaries, source: EvaluatedVms[Part]) -> None:
    is_deployed = name in deployed["summaries"]
    if name in source["names"]:
        if not is_deployed:
            raise NeedsFullDeployment(f"{name} is a new VM, which the hosts must know")
    elif is_deployed:
        raise NeedsFullDeployment(f"the flake does not declare {name}, which is deployed",
                                  f"to remove the VM, {FULL_DEPLOYMENT}")
    else:
        raise Failure(f"the flake declares no VM named {name!r}", f"use one of: {', '.join(source['names'])}")


def differing_keys(old: Mapping[str, object], new: Mapping[str, object]) -> list[str]:
    return [key for key in sorted({*old, *new}) if old.get(key) != new.get(key)]


def changed_topics(old: Summary, new: Summary) -> list[str]:
    """Names the differences between two summaries of a VM."""
    keys = differing_keys(old, new)
    topics = [topic for key, topic in TOPICS.items() if key in keys]
    for need in sorted(set(old["needs"]) ^ set(new["needs"])):
        kind, _, name = need.partition(":")
        topics.append(f"{NEEDS.get(kind, kind)} {name}")
    # A difference without a name is refused too.
    return list(dict.fromkeys(topics)) or keys


def runners_of(vms: Vms) -> list[str]:
    return [runner for vm in vms.values() for runner in vm["runners"]]
