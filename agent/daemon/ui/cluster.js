// The latest cluster state from the agent, and the components that all views share.

import { explain, request } from "./agent.js";
import { badge, bar, duration, h, lines, moment, size } from "./dom.js";

const MAX_EVENTS = 500;
/** A host is full when this fraction of any resource is allocated. */
const FULL = 0.9;
/** Details are refetched when their subject changes, and otherwise at this interval. */
const DETAILS_EVERY_MS = 15000;

export const cluster = {
  visitor: { name: "", role: "", calls: /** @type {string[]} */ ([]) },
  status: /** @type {Status | null} */ (null),
  hosts: /** @type {Map<string, Host>} */ (new Map()),
  instances: /** @type {Map<string, Instance>} */ (new Map()),
  /** Ordered from oldest to newest. */
  events: /** @type {ClusterEvent[]} */ ([]),
};

/** @param {Status} status @param {boolean} isSnapshot */
export function applyStatus(status, isSnapshot) {
  cluster.status = status;
  cluster.hosts = merged(isSnapshot ? new Map() : cluster.hosts, status.hosts);
  cluster.instances = merged(isSnapshot ? new Map() : cluster.instances, status.instances);
}

/**
 * Applies a difference, and returns the rows in natural name order (web-2 before web-10).
 * @template {{name: string}} Row @param {Map<string, Row>} rows @param {Difference<Row>} difference
 */
function merged(rows, { changed, gone }) {
  gone.forEach((name) => rows.delete(name));
  const previousSize = rows.size;
  changed.forEach((row) => rows.set(row.name, row));
  if (rows.size === previousSize) return rows;
  const keyed = [...rows.values()].map((row) => ({
    row,
    key: row.name.replace(/\d+/g, (number) => number.padStart(6, "0")),
  }));
  return new Map(keyed.sort((one, other) => (one.key < other.key ? -1 : 1)).map(({ row }) => [row.name, row]));
}

/** Appends events, replacing those that a reconnect repeats. @param {ClusterEvent[]} events */
export function applyEvents(events) {
  const earlier = cluster.events.filter((event) => event.number < (events[0]?.number ?? Infinity));
  cluster.events = [...earlier, ...events].slice(-MAX_EVENTS);
}

/**
 * Returns a getter for the details at `path`, which refetches them when they may be stale.
 * @template Details @param {string} path @param {ViewContext} place
 * @returns {(subject: unknown) => {details: Details | null, fault: string}}
 */
export function detailsAt(path, { name, signal, redraw }) {
  const cached = { details: null, fault: "" };
  let [readFor, isReading] = ["", false];
  return (subject) => {
    const event = cluster.events.findLast((event) => event.instance === name || event.node === name);
    const wanted = JSON.stringify([subject, event?.number, Math.floor(performance.now() / DETAILS_EVERY_MS)]);
    if (wanted === readFor || isReading) return cached;
    [readFor, isReading] = [wanted, true];
    request(path, { signal })
      .then(async (response) => Object.assign(cached, { details: await response.json(), fault: "" }))
      .catch((error) => (cached.fault = `Cannot load the latest details: ${explain(error)}`))
      .finally(() => {
        isReading = false;
        redraw();
      });
    return cached;
  };
}

/** @type {Record<string, string>} */
const TONES = {};
for (const [tone, words] of Object.entries({
  good: "running started ready back joined rejoined armed uncordoned updated in-sync",
  busy: "starting stopping restarted draining rebooting leaving updating returning held syncing",
  bad: "pending failed unknown unready suspended ended lost silent fenced dead frozen halted out-of-sync move-failed",
})) {
  for (const word of words.split(" ")) TONES[word] = tone;
}

/** Returns the tone (colour class) of an instance state or event kind. @param {string} word */
export const toneOf = (word) => TONES[word] ?? "idle";

/** @param {Instance} instance */
export const hasCrashed = (instance) => instance.state === "starting" && instance.restarts > instance.earlier_restarts;

/** @param {Instance} instance */
export const instanceTone = (instance) => (hasCrashed(instance) ? "bad" : toneOf(instance.state));

/** @param {Instance} instance */
export const isUnhealthy = (instance) => ["bad", "busy"].includes(toneOf(instance.state));

/** @param {Instance[]} instances */
export const unhealthyFirst = (instances) =>
  instances.toSorted((one, other) => Number(isUnhealthy(other)) - Number(isUnhealthy(one)));

/** @param {Amount} amount */
const taken = ({ free, total }) => (total ? 1 - free / total : 0);

/** @param {Host} host */
export const fullness = ({ worker }) =>
  worker ? Math.max(...[worker.cpus, worker.memory_mib, worker.disk_mib].map(taken)) : 0;

/** @param {number} part */
const fillBar = (part) => bar(part, part >= FULL ? "full" : "");

/** Returns a host's status label and tone. @param {Host} host */
export function condition(host) {
  if (!host.alive) return { word: host.lease === "dead" ? "dead" : "unreachable", tone: "bad silent" };
  if (host.out_of_sync) return { word: "out of sync", tone: "bad" };
  if (host.leaving) return { word: "leaving", tone: "busy" };
  if (host.availability === "draining" && !host.held) return { word: "drained", tone: "busy" };
  if (host.availability !== "active") return { word: host.availability, tone: "busy" };
  return fullness(host) >= FULL ? { word: "full", tone: "full" } : { word: "up", tone: "good" };
}

/** @param {Host} host */
export const hostBadge = (host) => badge(condition(host).tone, condition(host).word);

/** Returns the resources of a host that are allocated to VMs. @param {Host} host */
export function allocations({ worker }) {
  /** @param {string} name @param {Amount} amount @param {(number: number) => string} unit */
  const of = (name, amount, unit) => ({
    name,
    part: taken(amount),
    text: `${unit(amount.total - amount.free)} of ${unit(amount.total)}`,
  });
  return worker
    ? [of("CPUs", worker.cpus, String), of("Memory", worker.memory_mib, size), of("Disk", worker.disk_mib, size)]
    : [];
}

/** @param {Host} host */
export const meters = (host) =>
  h(
    "div",
    "meters",
    allocations(host).map(({ name, part, text }) => [h("span", "", name), fillBar(part), h("span", "", text)]),
  );

/** @param {number} at */
export const since = (at) => (at && cluster.status ? duration(cluster.status.now - at) : "");

/** @param {string} name */
export const hostLink = (name) => name && h("a", { href: `#/hosts/${name}` }, name);

/** @param {string} name */
export const instanceLink = (name) => h("a", { href: `#/vms/${name}` }, name);

/** Renders the second copy of an instance's volumes, with the progress of its sync. @param {Standby} standby */
export function standbyCopy({ host, purpose, state, complete_at, unclean, progress, writes_wait }) {
  const done = progress ? progress.total_bytes - progress.remaining_bytes : 0;
  return h(
    "span",
    "",
    purpose === "move" ? "moving to " : "replica on ",
    hostLink(host),
    " ",
    badge(toneOf(state), state.replaceAll("-", " ")),
    writes_wait && [" ", badge("bad", "writes wait")],
    progress && ` ${size(done / 2 ** 20)} of ${size(progress.total_bytes / 2 ** 20)}`,
    complete_at > 0 && `; ${unclean ? "unclean" : "complete"} copy of ${moment(complete_at)}`,
    progress && bar(done / (progress.total_bytes || 1)),
  );
}

/** Renders a live migration with the progress of its current pass. @param {Migration} migration */
export function liveMigration({ host, phase, progress }) {
  return h(
    "span",
    "",
    "migrating live to ",
    hostLink(host),
    `: ${phase}`,
    progress && `, ${size(progress.sent_bytes / 2 ** 20)} sent`,
    progress && progress.throttle_percent > 0 && `, CPUs throttled by ${progress.throttle_percent} %`,
    progress && bar(1 - progress.remaining_bytes / (progress.total_bytes || 1)),
  );
}

/** Renders a message from the agent, with commands as code and names as links. @param {string} text */
export function linked(text) {
  /** @param {string} word */
  const link = (word) =>
    cluster.instances.has(word) ? instanceLink(word) : cluster.hosts.has(word) ? hostLink(word) : word;
  const parts = text
    .split("`")
    .map((part, place) => (place % 2 ? h("code", "", part) : part.split(/([\w-]+)/).map(link)));
  const sentence = h("span", "", parts);
  sentence.normalize();
  return sentence;
}

/** @param {ClusterEvent} event */
export function subject({ instance, vm, node }) {
  return h(
    "span",
    "",
    instance ? [instanceLink(instance), node && " on ", hostLink(node)] : vm || hostLink(node) || "the cluster",
  );
}

/** Renders events as a list, newest first. @param {ClusterEvent[]} events */
export function eventList(events) {
  /** @param {ClusterEvent} event */
  const eventRow = (event) => [
    h(
      "div",
      "",
      moment(event.at),
      " ",
      h("b", `words ${toneOf(event.kind)}`, event.kind),
      " ",
      event.person ? `by ${event.reason}` : subject(event),
    ),
    !event.person && h("div", "faint", event.reason),
  ];
  return events.length ? h("div", "events", lines(events.toReversed().map(eventRow))) : h("p", "faint", "No events.");
}
