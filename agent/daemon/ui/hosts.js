// The table of hosts.

import { cluster } from "./cluster.js";
import { hostBadge, hostLink, html } from "./components.js";
import { size } from "./format.js";
import { allocatedPart, condition } from "./health.js";
import { allocated } from "./map.js";
import { Table, usageColumns } from "./table.js";

/** @param {Host} host */
export const labels = (host) =>
  Object.entries(host.worker?.labels ?? {})
    .map((pair) => pair.join("="))
    .sort()
    .join(", ");

/**
 * @param {string} title @param {"cpus" | "memory_mib" | "disk_mib"} resource @param {(number: number) => string} format
 * @returns {Column<Host>}
 */
const allocationColumn = (title, resource, format) => ({
  title,
  numeric: true,
  value: ({ worker }) => worker && allocatedPart(worker[resource]),
  cell: ({ worker }) => worker && allocated(worker[resource], format),
});

/** @param {ViewProps} props */
export function Hosts({ matches }) {
  const rows = [...cluster.hosts.values()]
    .filter((host) => matches(host.name, condition(host).word, host.role, labels(host)))
    .sort((one, other) => Number(one.alive) - Number(other.alive));
  /** @type {Column<Host>[]} */
  const columns = [
    { title: "Host", value: (host) => host.name, cell: (host) => hostLink(host.name) },
    { title: "State", value: (host) => condition(host).word, cell: hostBadge },
    { title: "Role", value: (host) => host.role },
    { title: "Workloads", numeric: true, value: (host) => host.held },
    ...usageColumns(cluster.usage.hosts),
    allocationColumn("CPUs allocated", "cpus", String),
    allocationColumn("Memory allocated", "memory_mib", size),
    allocationColumn("Disk allocated", "disk_mib", size),
    { title: "Labels", value: labels },
  ];
  return html`
    <h1>Hosts</h1>
    <div class="panel">
      <${Table} name="Hosts" rows=${rows} columns=${columns} keyOf=${(/** @type {Host} */ host) => host.name} />
    </div>`;
}
