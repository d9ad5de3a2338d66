// The host map: each host with the VMs that run on it.

import { condition, fullness, hostBadge, hostLink, instanceTone, isUnhealthy, meters, since } from "./cluster.js";
import { h } from "./dom.js";

/** Above this number, hosts are shown as tiles, and only a few that need attention also get a card. */
const MAX_CARDS = 24;
const MAX_NOTABLE = 6;
const MAX_CHIPS = 30;
/** Symbols that replace a tile's VM count, by tone. @type {Record<string, string>} */
const SIGNS = { "bad silent": "×", bad: "!", busy: "↓" };

/** @param {Host[]} hosts @param {Map<string, Instance[]>} placed */
export function drawn(hosts, placed) {
  /** @param {Host} host */
  const on = (host) => placed.get(host.name) ?? [];
  const isLargeCluster = hosts.length > MAX_CARDS;
  const notable = hosts.filter(
    (host) => !["good", "full"].includes(condition(host).tone) || on(host).some(isUnhealthy),
  );
  const large = isLargeCluster
    ? notable.sort((one, other) => Number(one.alive) - Number(other.alive)).slice(0, MAX_NOTABLE)
    : hosts;
  const tally = [...Map.groupBy(hosts, (host) => condition(host).word)].map(([word, all]) =>
    h("span", `badge ${condition(all[0]).tone}`, `${all.length} ${word === "up" ? "with free capacity" : word}`),
  );
  const legend = isLargeCluster
    ? "Each square is a host; its fill shows allocation"
    : "Bars show resources allocated to VMs";
  const tiles = isLargeCluster && hosts.map((host) => tile(host, on(host)));
  const cards = large.map((host) => card(host, on(host)));
  return [
    h("div", "row", h("h2", "", "Hosts"), tally, h("span", "faint last", hosts.length ? legend : "No matching hosts.")),
    // Keyboard and screen reader users have the hosts table instead.
    tiles && h("div", { class: "tiles", "aria-hidden": "true" }, tiles),
    h("div", "cards", cards),
  ];
}

/** @param {Host} host @param {Instance[]} instances */
function card(host, instances) {
  return h(
    "article",
    { class: `panel ${condition(host).tone}`, "aria-label": host.name },
    h(
      "div",
      "row",
      h("h3", "", hostLink(host.name)),
      hostBadge(host),
      h("span", "faint last", host.alive ? host.role : `for ${since(host.since)}`),
    ),
    meters(host),
    instances.length ? chips(instances) : h("p", "faint", "No VMs"),
  );
}

/** @param {Instance[]} instances */
export function chips(instances) {
  /** @param {Instance} instance */
  const chip = (instance) => {
    const { name, state, reason } = instance;
    return h(
      "a",
      { class: `badge ${instanceTone(instance)}`, href: `#/vms/${name}`, title: reason },
      state === "running" ? name : `${name} · ${state}`,
    );
  };
  const more = instances.length - MAX_CHIPS;
  return h("div", "chips", instances.slice(0, MAX_CHIPS).map(chip), more > 0 && h("span", "faint", `and ${more} more`));
}

/** @param {Host} host @param {Instance[]} instances */
function tile(host, instances) {
  const { word, tone } = condition(host);
  const hasUnhealthy = host.alive && instances.some(isUnhealthy);
  const names = instances.slice(0, MAX_CHIPS).map(({ name }) => name);
  const attributes = {
    class: `tile ${hasUnhealthy ? "bad" : tone}`,
    href: `#/hosts/${host.name}`,
    title: `${host.name}, ${word}: ${names.join(", ") || "no VMs"}`,
    style: `--part: ${Math.round(100 * fullness(host))}%;`,
    tabindex: "-1",
  };
  return h("a", attributes, hasUnhealthy ? "!" : (SIGNS[tone] ?? instances.length));
}
