// How hosts, instances and events are judged: their tones (colour classes) and their load.

/** A host is full when this fraction of any resource is allocated. */
export const FULL = 0.9;

/** @type {Record<string, string>} */
const TONES = {};
for (const [tone, words] of Object.entries({
  good: "running started ready back joined rejoined armed uncordoned updated in-sync done succeeded",
  busy: "starting stopping restarted draining rebooting leaving updating returning held syncing queued placed",
  bad: "pending failed unknown unready suspended ended lost silent fenced dead frozen halted out-of-sync move-failed",
})) {
  for (const word of words.split(" ")) TONES[word] = tone;
}

/** Returns the tone of a state or event kind. @param {string} word */
export const toneOf = (word) => TONES[word] ?? "idle";

/** @param {Instance} instance */
export const hasCrashed = (instance) => instance.state === "starting" && instance.restarts > instance.earlier_restarts;

/** The states through which a guest in a crash loop passes. */
const UP = ["starting", "unready", "running"];

/** Returns the state that all views show, count and filter by. @param {Instance} instance */
export const stateOf = (instance) =>
  instance.is_in_crash_loop && UP.includes(instance.state) ? "crash loop" : instance.state;

/** Returns whether an instance has a hypervisor that its host can reach. @param {Instance | undefined} instance */
export const hasGuest = (instance) => [...UP, "paused", "suspended", "stopping"].includes(instance?.state ?? "");

/** @param {Instance} instance */
export const instanceTone = (instance) =>
  hasCrashed(instance) || stateOf(instance) === "crash loop" ? "bad" : toneOf(instance.state);

/** @param {Instance} instance */
export const isUnhealthy = (instance) => ["bad", "busy"].includes(instanceTone(instance));

/** @param {Instance[]} instances */
export const unhealthyFirst = (instances) =>
  instances.toSorted((one, other) => Number(isUnhealthy(other)) - Number(isUnhealthy(one)));

/** @param {Amount} amount */
export const allocatedPart = ({ free, total }) => (total ? 1 - free / total : 0);

/** @param {Host} host */
export const fullness = ({ worker }) =>
  worker ? Math.max(...[worker.cpus, worker.memory_mib, worker.disk_mib].map(allocatedPart)) : 0;

/** Returns the number of a host's CPUs, without overcommitment. @param {NonNullable<Host["worker"]>} worker */
export const physicalCpus = (worker) => worker.max_vcpus || worker.cpus.total;

/** Returns a host's status label and tone. @param {Host} host */
export function condition(host) {
  if (!host.alive) return { word: host.lease === "dead" ? "dead" : "unreachable", tone: "bad silent" };
  if (host.out_of_sync) return { word: "out of sync", tone: "bad" };
  if (host.leaving) return { word: "leaving", tone: "busy" };
  if (host.availability === "draining" && !host.held) return { word: "drained", tone: "busy" };
  if (host.availability !== "active") return { word: host.availability, tone: "busy" };
  return fullness(host) >= FULL ? { word: "full", tone: "full" } : { word: "up", tone: "good" };
}

/** @param {number | null | undefined} one @param {number | null | undefined} other */
const sum = (one, other) => (typeof (one ?? other) === "number" ? (one ?? 0) + (other ?? 0) : null);

/** @param {UsageSample | undefined} sample */
export const diskRate = (sample) => sum(sample?.read_bytes_per_second, sample?.written_bytes_per_second);

/** @param {UsageSample | undefined} sample */
export const networkRate = (sample) => sum(sample?.received_bytes_per_second, sample?.sent_bytes_per_second);
