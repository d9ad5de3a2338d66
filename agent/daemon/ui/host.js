// The host view: its VMs, the impact of losing it, and its history.

import { buttons } from "./actions.js";
import { cluster, detailsAt, eventList, hostBadge, linked, meters, since } from "./cluster.js";
import { facts, h, lines, panel, update } from "./dom.js";
import { instanceTable, labels } from "./tables.js";

/** @type {View} */
export function oneHost(place) {
  const { root, name } = place;
  /** @type {ReturnType<typeof detailsAt<HostDetails>>} */
  const read = detailsAt(`hosts/${name}`, place);
  return () => {
    const shown = cluster.hosts.get(name);
    const { details, fault } = read(shown);
    const history = details && panel("History", "", eventList(details.history));
    if (!shown) return update(root, h("h1", "", name), h("p", "", "Host not found."), history);
    // Draining again shows the current plan, and accepts its downtime.
    const mayDrain = shown.availability === "cordoned" || (shown.availability === "draining" && shown.held > 0);
    const offered =
      shown.availability === "active" ? ["cordon", "drain"] : mayDrain ? ["uncordon", "drain"] : ["uncordon"];
    update(
      root,
      h("div", "row", h("h1", "", name), hostBadge(shown), h("div", "row last", buttons(name, offered))),
      h(
        "div",
        "columns",
        h(
          "div",
          "stack",
          panel("Allocated to VMs", "", meters(shown)),
          instanceTable([...cluster.instances.values()].filter((instance) => instance.node === name)),
          details?.loss && loss(shown, details.loss),
          fault && h("p", "bad words", fault),
        ),
        h("div", "stack", aboutHost(shown), history),
      ),
    );
  };
}

/** @param {Host} shown @param {NonNullable<HostDetails["loss"]>} impact */
function loss(shown, { moved, stranded, waiting, ends_quorum, outages = [], unknown = [] }) {
  const title = shown.alive ? "If this host is lost" : "If this host stays unreachable";
  if (ends_quorum) {
    return panel(
      title,
      "bad",
      "The cluster loses quorum. No VM starts elsewhere, and all VMs with automatic failover are suspended or killed.",
    );
  }
  if (moved.length + stranded.length + waiting.length === 0) return null;
  /** @param {string[]} names */
  const list = (names) => names.length > 0 && linked(names.join(", "));
  return panel(
    title,
    stranded.length ? "bad" : "",
    facts({
      "Start elsewhere": list(moved),
      Unknown: unknown.length > 0 && lines(unknown.map(linked)),
      "No eligible host": list(stranded),
      "Wait for the host or an operator": list(waiting),
      Why: outages.length > 0 && lines(outages.map(({ cause }) => linked(cause))),
    }),
  );
}

/** @param {NonNullable<Host["worker"]>} worker */
function cpus({ cpus: { total }, max_vcpus }) {
  return max_vcpus > 0 && max_vcpus < total ? `${max_vcpus}, overcommitted to ${total} vCPUs` : String(total);
}

/** @param {Host} shown */
function aboutHost(shown) {
  const { worker } = shown;
  return panel(
    "Details",
    "",
    facts({
      [shown.alive ? "Up for" : "Unreachable for"]: since(shown.since),
      Role: shown.role,
      Address: shown.address,
      Lease: worker?.no_fence ? `none: ${worker.no_fence}` : shown.lease,
      System: worker && `${worker.system}, ${worker.kvm ? "with" : "without"} KVM`,
      CPUs: worker && cpus(worker),
      Labels: labels(shown),
    }),
  );
}
