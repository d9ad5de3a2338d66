// The usage history of a host or instance.

import { useState } from "preact/hooks";
import { Chart } from "./chart.js";
import { cluster } from "./cluster.js";
import { fault, html, Panel } from "./components.js";
import { bytes, decimal, MIB, percent, rate } from "./format.js";
import { lacksReachableHost, missingFrom, useResource } from "./resource.js";

const HOUR_MS = 3_600_000;

/** @type {Record<string, {lengthMs: number, refreshMs: number}>} */
const RANGES = {
  hour: { lengthMs: HOUR_MS, refreshMs: 10_000 },
  day: { lengthMs: 24 * HOUR_MS, refreshMs: 60_000 },
  week: { lengthMs: 7 * 24 * HOUR_MS, refreshMs: 300_000 },
};

/** @type {Record<string, Graph>} */
const GRAPHS = {
  cpus: { title: "CPUs", format: decimal, minRange: 0.1, series: { cpus: "busy" } },
  memory: { title: "Memory", format: bytes, isBytes: true, minRange: MIB, series: { memory_bytes: "used" } },
  bandwidth: {
    title: "Disk bandwidth",
    format: rate,
    isBytes: true,
    minRange: 4096,
    series: { read_bytes_per_second: "read", written_bytes_per_second: "written" },
  },
  iops: { title: "Disk IOPS", format: decimal, minRange: 4, series: { disk_operations_per_second: "operations" } },
  network: {
    title: "Network",
    format: rate,
    isBytes: true,
    minRange: 4096,
    series: { received_bytes_per_second: "received", sent_bytes_per_second: "sent" },
  },
  pressure: {
    title: "Pressure",
    format: percent,
    minRange: 0.04,
    series: { cpu_pressure: "CPU", memory_pressure: "memory", io_pressure: "IO" },
  },
};

/**
 * `limits` is keyed like GRAPHS. `hosts` are those that may have recorded a part of the history.
 * @param {{path: string, events: ClusterEvent[], hosts?: string[], limits?: Record<string, number>}} props
 */
export function Graphs({ path, events, hosts = [], limits = {} }) {
  const [range, setRange] = useState("hour");
  const { lengthMs, refreshMs } = RANGES[range];
  /** @param {UsageHistory} history */
  const missingOf = (history) => history.missing.filter((host) => hosts.includes(host));
  const { data, error } = useResource(`${path}?range=${range}`, {
    intervalMs: refreshMs,
    isPartial: (history) => lacksReachableHost({ missing: missingOf(history) }),
  });
  const history = /** @type {UsageHistory | null} */ (data);
  const missing = history ? missingOf(history) : [];
  const end = cluster.status?.now ?? Date.now();
  const choices = Object.keys(RANGES).map(
    (name) => html`<label>
      <input type="radio" name="range" checked=${name === range} onChange=${() => setRange(name)} /> ${name}
    </label>`,
  );
  const charts = Object.entries(GRAPHS).map(
    ([name, graph]) => html`<${Chart} key=${name} graph=${graph} samples=${history?.samples ?? []} events=${events}
      limit=${limits[name] ?? 0} start=${end - lengthMs} end=${end} />`,
  );
  return html`<${Panel} title="Usage" tools=${html`<div class="row" role="radiogroup" aria-label="Period">${choices}</div>`}>
    ${fault(error && `Cannot load the usage history: ${error}`)}
    ${fault(missingFrom("The history", missing))}
    ${history?.samples.length === 0 && html`<p class="faint">No usage was recorded in this period.</p>`}
    <div class="charts">${charts}</div>
    <p class="faint">Vertical dashed lines are events. Point at a graph to read its values and events.</p>
  <//>`;
}
