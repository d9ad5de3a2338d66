// The table of VMs, with actions on the selected ones.

import { useState } from "preact/hooks";
import { actionButton, instanceSubject, isAllowed, vmSubject } from "./actions.js";
import { addressesOf, cluster } from "./cluster.js";
import { badge, hostLink, html, instanceLink, linked, since } from "./components.js";
import { size } from "./format.js";
import { instanceTone, stateOf, unhealthyFirst } from "./health.js";
import { Table, usageColumns } from "./table.js";

/** @param {ViewProps} props */
export function Instances({ matches }) {
  const shown = [...cluster.instances.values()].filter((row) =>
    matches(row.name, row.state, stateOf(row), row.node, ...addressesOf(row)),
  );
  return html`<h1>VMs</h1><${InstanceTable} instances=${shown} />`;
}

/** @param {Instance[]} instances @returns {Column<Instance>[]} */
function columns(instances) {
  /** @type {Column<Instance>} */
  const addresses = { title: "Addresses", value: (row) => addressesOf(row).join(", ") };
  /** @type {Column<Instance>[]} */
  const usage = usageColumns(cluster.usage.instances, {
    cpus: (row) => ` of ${row.vcpus}`,
    memory: (row) => ` of ${size(row.memory_mib)}`,
  });
  return [
    { title: "VM", value: (row) => row.name, cell: (row) => instanceLink(row.name) },
    { title: "State", value: stateOf, cell: (row) => badge(instanceTone(row), stateOf(row)) },
    { title: "Host", value: (row) => row.node, cell: (row) => hostLink(row.node) },
    ...usage,
    { title: "Time in state", numeric: true, value: (row) => -row.since || null, cell: (row) => since(row.since) },
    { title: "Restarts", numeric: true, value: (row) => row.restarts },
    ...(instances.some((row) => addressesOf(row).length > 0) ? [addresses] : []),
    { title: "Reason", wraps: true, value: (row) => row.reason, cell: (row) => row.reason && linked(row.reason) },
  ];
}

/** @param {{instances: Instance[]}} props */
export function InstanceTable({ instances }) {
  const [keys, set] = useState(/** @type {Set<string>} */ (new Set()));
  const isSelectable = ["start", "stop", "restart", "move"].some(isAllowed);
  // An action never applies to a row that the filter hides.
  const selected = instances.filter(({ name }) => keys.has(name));
  const vms = [...new Set(selected.map(({ vm }) => vm))].map(vmSubject);
  // Replicas that are down go first, because the disruption budget protects the others until then.
  const subjects = unhealthyFirst(selected).map(({ name }) => instanceSubject(name));
  const toolbar = html`<div class="row" role="group" aria-label="Actions on the selected VMs">
    ${actionButton("start", vms)}${actionButton("stop", vms)}
    ${actionButton("restart", subjects)}${actionButton("move", subjects)}
    <span class="faint">${selected.length} selected</span>
  </div>`;
  return html`<div class="panel">
    ${isSelectable && toolbar}
    <${Table} name="VMs" rows=${unhealthyFirst(instances)} columns=${columns(instances)}
      keyOf=${(/** @type {Instance} */ row) => row.name} selection=${isSelectable ? { keys, set } : undefined} />
  </div>`;
}
