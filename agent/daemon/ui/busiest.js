// The VMs that use the most CPU, disk bandwidth and network.

import { cluster } from "./cluster.js";
import { bar, fault, html, instanceLink, Panel } from "./components.js";
import { decimal, rate } from "./format.js";
import { diskRate, networkRate } from "./health.js";
import { missingFrom } from "./resource.js";

const MAX_RANKED = 3;

/** @type {{title: string, read: (sample?: UsageSample) => number | null | undefined, format: (value: number) => string}[]} */
const RANKINGS = [
  { title: "CPUs", read: (sample) => sample?.cpus, format: decimal },
  { title: "Disk IO", read: diskRate, format: rate },
  { title: "Network", read: networkRate, format: rate },
];

export function Busiest() {
  const rankings = RANKINGS.map(({ title, read, format }) => {
    const top = [...cluster.instances.keys()]
      .map((name) => ({ name, value: read(cluster.usage.instances[name]) ?? 0 }))
      .filter(({ value }) => value > 0)
      .sort((one, other) => other.value - one.value)
      .slice(0, MAX_RANKED);
    const items = top.map(
      ({ name, value }) => html`<li key=${name}>
        <div class="row">${instanceLink(name)} <span class="last">${format(value)}</span></div>
        ${bar(value / top[0].value)}
      </li>`,
    );
    return html`<div class="ranking">
      <h3>${title}</h3>
      ${top.length ? html`<ol aria-label=${title}>${items}</ol>` : html`<p class="faint">No activity</p>`}
    </div>`;
  });
  return html`<${Panel} title="Busiest VMs">
    <div class="rankings">${rankings}</div>
    ${fault(missingFrom("The ranking", cluster.usage.missing))}
  <//>`;
}
