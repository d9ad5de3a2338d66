// The latest state of the cluster, and the connection that keeps it current.

import { abandonRequests, AgentError, explain, forgetKey, objects, openStatusStream, repeat } from "./agent.js";

const MAX_EVENTS = 500;
/** The connection is considered dead when a status is overdue by this much. */
const STATUS_TIMEOUT_MS = 5000;

/** The user port serves TLS; `blixard web` does not. */
export const usesPassword = location.protocol === "https:";

export const cluster = {
  /** @type {Visitor} */
  visitor: { name: "", role: "", calls: [], vms: [], changes_volumes: false },
  status: /** @type {Status | null} */ (null),
  hosts: /** @type {Map<string, Host>} */ (new Map()),
  instances: /** @type {Map<string, Instance>} */ (new Map()),
  /** Ordered from oldest to newest. */
  events: /** @type {ClusterEvent[]} */ ([]),
  usage: /** @type {CurrentUsage} */ ({ hosts: {}, instances: {}, missing: [] }),
  /** In bytes, by host. */
  diskSpace: /** @type {Record<string, Amount | undefined>} */ ({}),
  /** The number of actions that this tab has sent. Views reload their data when it changes. */
  actionCount: 0,
  /** Increases with each connection, and each change of the quorum or the reachable hosts. Older answers are outdated. */
  era: 0,
};

export const connection = {
  /** Why the displayed state is stale, or empty if it is current. */
  fault: "",
  /** Why the user must sign in, or null if the user has a key. */
  refusal: /** @type {string | null} */ (null),
  /** Whether the agent serves another version of the web UI than this tab has. */
  isOutdated: false,
  /** How far the agent's clock is ahead of the browser's, less the delay of the latest status. */
  clockOffsetMs: 0,
};

/** Dispatches `change` after each change of `cluster` or `connection`. */
export const changes = new EventTarget();
export const notify = () => changes.dispatchEvent(new Event("change"));

/** @param {string} rpc */
export const mayCall = (rpc) => cluster.visitor.calls.includes(rpc);

/** Returns a key that sorts names in natural order (web-2 before web-10). @param {string} name */
export const naturalKey = (name) => name.replace(/\d+/g, (number) => number.padStart(6, "0"));

/**
 * Applies a difference, and returns the rows in natural order.
 * @template {{name: string}} Row @param {Map<string, Row>} rows @param {Difference<Row>} difference
 */
function merged(rows, { changed, gone }) {
  gone.forEach((name) => rows.delete(name));
  const previousSize = rows.size;
  changed.forEach((row) => rows.set(row.name, row));
  if (rows.size === previousSize) return rows;
  const keyed = [...rows.values()].map((row) => ({ row, key: naturalKey(row.name) }));
  return new Map(keyed.sort((one, other) => (one.key < other.key ? -1 : 1)).map(({ row }) => [row.name, row]));
}

/** Appends events, replacing those that a reconnect repeats. @param {ClusterEvent[]} events */
function applyEvents(events) {
  const earlier = cluster.events.filter((event) => event.number < (events[0]?.number ?? Infinity));
  cluster.events = [...earlier, ...events].slice(-MAX_EVENTS);
}

/** Returns a text that changes with the quorum, and when a host becomes reachable, unreachable or dead. */
function reachability() {
  const hosts = [...cluster.hosts.values()].map(({ name, alive, lease }) => [name, alive, lease === "dead"]);
  return [cluster.status?.cluster.quorum, ...hosts].join();
}

/** Streams cluster updates over one connection. @param {AbortSignal} signal */
async function follow(signal) {
  if (cluster.status) {
    // The tab was hidden, perhaps for hours.
    connection.fault ||= "updates were paused while the tab was hidden";
    notify();
  }
  const late = new AbortController();
  const giveUp = () => {
    // A connection that has ended says nothing about the agent.
    if (signal.aborted) return;
    late.abort();
    abandonRequests();
  };
  let timer = setTimeout(giveUp, 3 * STATUS_TIMEOUT_MS);
  let isSnapshot = true;
  for await (const message of objects(await openStatusStream(AbortSignal.any([signal, late.signal])))) {
    if (message.visitor) {
      cluster.visitor = { vms: [], changes_volumes: false, ...message.visitor };
      connection.isOutdated = message.ui_version !== document.documentElement.dataset.version;
    } else if (message.events) {
      applyEvents(message.events);
    } else {
      const before = reachability();
      cluster.status = message;
      cluster.hosts = merged(isSnapshot ? new Map() : cluster.hosts, message.hosts);
      cluster.instances = merged(isSnapshot ? new Map() : cluster.instances, message.instances);
      if (isSnapshot || reachability() !== before) cluster.era += 1;
      connection.fault = "";
      connection.clockOffsetMs = message.now - Date.now();
      isSnapshot = false;
      clearTimeout(timer);
      timer = setTimeout(giveUp, message.next_ms + STATUS_TIMEOUT_MS);
    }
    notify();
  }
}

/** Follows the cluster until the agent rejects the key. */
export function connect() {
  const end = new AbortController();
  connection.refusal = null;
  repeat(end.signal, follow, (error) => {
    connection.fault = explain(error);
    if (error instanceof AgentError && error.status === 401) {
      end.abort();
      forgetKey();
      Object.assign(connection, { refusal: connection.fault, fault: "" });
      Object.assign(cluster, { status: null, events: [] });
    }
    notify();
  });
  notify();
}

/** Returns the addresses that the cluster has assigned, and those that the guest reports. @param {Instance} instance */
export const addressesOf = (instance) => [...instance.addresses, ...instance.guest_addresses];

/** Describes the networks of an instance or a host. @param {{ networks: Attachment[] }} owner */
export const networksOf = ({ networks }) =>
  networks.map((one) => `${one.network}: ${one.addresses.join(" ") || "not set up"} ${one.dns_name}`.trim()).join(", ");
