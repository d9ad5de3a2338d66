// Plain tables of VMs, hosts and events. They make everything in the overview accessible to screen readers.

import {
  allocations,
  cluster,
  condition,
  hostBadge,
  hostLink,
  instanceLink,
  instanceTone,
  linked,
  since,
  subject,
  toneOf,
  unhealthyFirst,
} from "./cluster.js";
import { badge, h, moment, size, update } from "./dom.js";

const MAX_ROWS = 500;

/**
 * @template Row @param {string} name @param {Row[]} rows
 * @param {Record<string, (row: Row) => import("./dom.js").Child>} columns the first column is the row header
 */
function table(name, rows, columns) {
  const cells = Object.values(columns);
  /** @param {Row} row */
  const line = (row) =>
    h(
      "tr",
      "",
      cells.map((cell, place) => (place ? h("td", "", cell(row)) : h("th", { scope: "row" }, cell(row)))),
    );
  return h(
    "div",
    { class: "panel sideways", tabindex: "0" },
    h(
      "table",
      { "aria-label": name },
      h(
        "thead",
        "",
        h(
          "tr",
          "",
          Object.keys(columns).map((title) => h("th", { scope: "col" }, title)),
        ),
      ),
      h("tbody", "", rows.slice(0, MAX_ROWS).map(line)),
    ),
    rows.length > MAX_ROWS &&
      h("p", "faint", `Showing ${MAX_ROWS} of ${rows.length}. Use the filter to find the others.`),
    !rows.length && h("p", "faint", "None."),
  );
}

/** @param {Instance[]} instances */
export function instanceTable(instances) {
  return table("VMs", unhealthyFirst(instances), {
    VM: (instance) => instanceLink(instance.name),
    State: (instance) => badge(instanceTone(instance), instance.state),
    Host: (instance) => hostLink(instance.node),
    ...(instances.some(({ addresses }) => addresses.length > 0) && {
      Addresses: (/** @type {Instance} */ instance) => instance.addresses.join(", "),
    }),
    "Time in state": (instance) => since(instance.since),
    Restarts: (instance) => instance.restarts,
    CPUs: (instance) => instance.vcpus,
    Memory: (instance) => size(instance.memory_mib),
    Reason: (instance) => instance.reason && linked(instance.reason),
  });
}

/** @type {View} */
export const allInstances =
  ({ root }) =>
  (matches) => {
    const shown = [...cluster.instances.values()].filter(({ name, state, node, addresses }) =>
      matches(name, state, node, ...addresses),
    );
    update(root, h("h1", "", "VMs"), instanceTable(shown));
  };

/** @param {Host} host */
export const labels = (host) =>
  Object.entries(host.worker?.labels ?? {})
    .map((pair) => pair.join("="))
    .sort()
    .join(", ");

/** @type {View} */
export const allHosts =
  ({ root }) =>
  (matches) => {
    const shown = [...cluster.hosts.values()].filter((host) =>
      matches(host.name, condition(host).word, host.role, labels(host)),
    );
    shown.sort((one, other) => Number(one.alive) - Number(other.alive));
    update(
      root,
      h("h1", "", "Hosts"),
      table("Hosts", shown, {
        Host: (host) => hostLink(host.name),
        State: hostBadge,
        Role: (host) => host.role,
        "VMs and tasks": (host) => host.held,
        "CPUs allocated": (host) => allocations(host)[0]?.text,
        "Memory allocated": (host) => allocations(host)[1]?.text,
        "Disk allocated": (host) => allocations(host)[2]?.text,
        Labels: labels,
      }),
    );
  };

/** @type {View} */
export const allEvents =
  ({ root }) =>
  (matches) => {
    const shown = cluster.events.filter(({ kind, instance, vm, node, reason }) =>
      matches(kind, instance, vm, node, reason),
    );
    update(
      root,
      h(
        "div",
        "row",
        h("h1", "", "Events"),
        h("span", "faint", linked("Latest events. Run `blixard events` to list all.")),
      ),
      table("Events", shown.reverse(), {
        Time: (event) => moment(event.at),
        Event: (event) => badge(toneOf(event.kind), event.kind),
        Subject: subject,
        Details: (event) => event.reason,
      }),
    );
  };
