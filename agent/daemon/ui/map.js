// The host map: each host with its load and the VMs that run on it.

import { cluster } from "./cluster.js";
import { badge, hostBadge, hostLink, html, share, since } from "./components.js";
import { bytes, decimal, measured, MIB, percent, rate, size } from "./format.js";
import {
  allocatedPart,
  condition,
  diskRate,
  FULL,
  fullness,
  instanceTone,
  isUnhealthy,
  networkRate,
  physicalCpus,
  stateOf,
} from "./health.js";

/** Above this number, hosts are shown as tiles, and only a few that need attention also get a card. */
const MAX_CARDS = 24;
const MAX_NOTABLE = 6;
const MAX_CHIPS = 30;
/** Symbols that replace a tile's VM count, by tone. @type {Record<string, string>} */
const SIGNS = { "bad silent": "×", bad: "!", busy: "↓" };

/** @param {{hosts: Host[], placed: Map<string, Instance[]>}} props */
export function HostMap({ hosts, placed }) {
  /** @param {Host} host */
  const on = (host) => placed.get(host.name) ?? [];
  const isLarge = hosts.length > MAX_CARDS;
  const notable = hosts
    .filter((host) => !["good", "full"].includes(condition(host).tone) || on(host).some(isUnhealthy))
    .sort((one, other) => Number(one.alive) - Number(other.alive));
  const tally = [...Map.groupBy(hosts, (host) => condition(host).word)].map(([word, all]) =>
    badge(condition(all[0]).tone, `${all.length} ${word === "up" ? "with free capacity" : word}`),
  );
  const legend = isLarge
    ? "Each square is a host; its fill shows allocation"
    : "Thin bars show usage, wide bars allocation";
  // Keyboard and screen reader users have the hosts table instead of the tiles.
  return html`<section class="stack" aria-label="Hosts">
    <div class="row"><h2>Hosts</h2>${tally}<span class="faint last">${hosts.length ? legend : "No matching hosts."}</span></div>
    ${isLarge && html`<div class="tiles" aria-hidden="true">${hosts.map((host) => tile(host, on(host)))}</div>`}
    <div class="cards">${(isLarge ? notable.slice(0, MAX_NOTABLE) : hosts).map((host) => card(host, on(host)))}</div>
  </section>`;
}

/** @param {Host} host @param {Instance[]} instances */
const card = (host, instances) => html`
  <article key=${host.name} class="panel ${condition(host).tone}" aria-label=${host.name}>
    <div class="row">
      <h3>${hostLink(host.name)}</h3>
      ${hostBadge(host)}
      <span class="faint last">${host.alive ? host.role : host.since > 0 && `for ${since(host.since)}`}</span>
    </div>
    ${meters(host)}
    ${instances.length ? chips(instances) : html`<p class="faint">No VMs</p>`}
  </article>`;

/** @param {Amount} amount @param {(number: number) => string} format */
export const allocated = ({ free, total }, format) => `${format(total - free)} of ${format(total)}`;

/** Renders what a host uses, beside what is allocated to its VMs. @param {Host} host */
export function meters({ name, alive, worker }) {
  if (!worker) return null;
  const sample = alive ? cluster.usage.hosts[name] : undefined;
  /**
   * @param {string} title @param {Amount} amount @param {(number: number) => string} format
   * @param {{text: string, part: number}} used
   */
  const meter = (title, amount, format, used) => html`
    <span>${title}</span>
    <b class="numeric">${used.text}</b>
    <span class="numeric">${allocated(amount, format)}</span>
    <span class="gauge ${allocatedPart(amount) >= FULL ? "full" : ""}"
      style=${{ "--part": share(allocatedPart(amount)), "--used": share(used.part) }} />`;
  const cpus = { text: measured(sample?.cpus, decimal), part: (sample?.cpus ?? 0) / (physicalCpus(worker) || 1) };
  const memory = {
    text: measured(sample?.memory_bytes, bytes),
    part: (sample?.memory_bytes ?? 0) / (worker.memory_mib.total * MIB || 1),
  };
  // A percentage, because the size of the file system differs from what can be allocated.
  const space = alive ? cluster.diskSpace[name] : undefined;
  const usedPart = space?.total ? 1 - space.free / space.total : null;
  const disk = { text: measured(usedPart, percent), part: usedPart ?? 0 };
  return html`
    <div class="meters">
      <span /><span class="numeric">used</span><span class="numeric">allocated</span>
      ${meter("CPUs", worker.cpus, String, cpus)}
      ${meter("Memory", worker.memory_mib, size, memory)}
      ${meter("Disk", worker.disk_mib, size, disk)}
    </div>
    ${space?.total ? html`<p class="rates">Disk space <b>${bytes(space.free)}</b> free of ${bytes(space.total)}</p>` : null}
    <p class="rates">
      Disk IO <b>${measured(diskRate(sample), rate)}</b> · Network <b>${measured(networkRate(sample), rate)}</b>
    </p>`;
}

/** @param {Instance[]} instances */
export function chips(instances) {
  /** @param {Instance} instance */
  const chip = (instance) => html`
    <a key=${instance.name} class="badge ${instanceTone(instance)}" href="#/vms/${instance.name}" title=${instance.reason}>
      ${stateOf(instance) === "running" ? instance.name : `${instance.name} · ${stateOf(instance)}`}
    </a>`;
  const more = instances.length - MAX_CHIPS;
  return html`<div class="chips">
    ${instances.slice(0, MAX_CHIPS).map(chip)}${more > 0 && html`<span class="faint">and ${more} more</span>`}
  </div>`;
}

/** @param {Host} host @param {Instance[]} instances */
function tile(host, instances) {
  const { word, tone } = condition(host);
  const hasUnhealthy = host.alive && instances.some(isUnhealthy);
  const names = instances.slice(0, MAX_CHIPS).map(({ name }) => name);
  return html`
    <a key=${host.name} class="tile ${hasUnhealthy ? "bad" : tone}" href="#/hosts/${host.name}" tabindex="-1"
      title="${host.name}, ${word}: ${names.join(", ") || "no VMs"}" style="--part: ${share(fullness(host))}">
      ${hasUnhealthy ? "!" : (SIGNS[tone] ?? instances.length)}
    </a>`;
}
