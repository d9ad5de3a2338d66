// The one way in which a panel loads something and keeps it current.
//
// Each status update causes a render, and a render starts what is due. So a hidden or disconnected tab loads nothing.

import { useEffect, useRef, useState } from "preact/hooks";
import { explain, request } from "./agent.js";
import { cluster, connection } from "./cluster.js";

const DETAILS_INTERVAL_MS = 15_000;
/** The delay before a retry doubles with each failure, between these bounds. */
const MIN_RETRY_DELAY_MS = 1000;
const MAX_RETRY_DELAY_MS = 30_000;
/** An outdated answer stays this long, so that a quick reload does not flicker. */
const OUTDATED_GRACE_MS = 1000;

/**
 * @template Data
 * @typedef {object} LoadOptions
 * @property {string[]} [hosts] The hosts that answer, if the cluster selects them. Other hosts outdate the answer.
 * @property {unknown[]} [triggers] A change loads again, once the open request has ended.
 * @property {number} [intervalMs] The age at which an answer is loaded again.
 * @property {(data: Data) => boolean} [isPartial] Such an answer is shown, but retried like an error.
 * @property {boolean} [waits] Nothing is loaded while this is true.
 */

/**
 * @template Data
 * @typedef {{subject: unknown, data: Data | null, error: string, triggers: string, failures: number, at: number}} Answer
 */

/**
 * Returns the latest answer of `load`, or its error. Both are empty while there is no current answer.
 *
 * An answer is outdated when the connection, the quorum, the reachable hosts or `hosts` change, and is never shown for
 * another `subject`. At most one request is open at a time.
 * @template Data
 * @param {unknown} subject @param {(signal: AbortSignal) => Promise<Data>} load @param {LoadOptions<Data>} options
 * @returns {{data: Data | null, error: string}}
 */
export function useLoad(subject, load, { hosts = [], triggers = [], intervalMs = Infinity, isPartial, waits } = {}) {
  const [shown, show] = useState(/** @type {Answer<Data> | null} */ (null));
  const current = useRef(/** @type {Answer<Data> | null} */ (null));
  const open = useRef(/** @type {AbortController | null} */ (null));

  useEffect(() => {
    const abort = () => {
      open.current?.abort();
      open.current = null;
    };
    current.current = null;
    const expiry = setTimeout(() => show(current.current), OUTDATED_GRACE_MS);
    // The agent limits the streams of a user, so a hidden tab must not hold one.
    document.addEventListener("visibilitychange", abort);
    return () => {
      document.removeEventListener("visibilitychange", abort);
      clearTimeout(expiry);
      abort();
    };
  }, [subject, cluster.era, hosts.join()]);

  useEffect(() => {
    if (waits || open.current || connection.fault || document.hidden) return;
    const previous = current.current;
    const wanted = JSON.stringify(triggers);
    if (previous?.triggers === wanted && !isDue(previous, intervalMs)) return;

    const own = new AbortController();
    open.current = own;
    /** @param {Data | null} data @param {string} error */
    const finish = (data, error) => {
      if (own.signal.aborted) return;
      const hasFailed = data === null || isPartial?.(data);
      const failures = hasFailed ? (previous?.failures ?? 0) + 1 : 0;
      open.current = null;
      current.current = { subject, data, error, triggers: wanted, failures, at: performance.now() };
      show(current.current);
    };
    load(own.signal).then(
      (data) => finish(data, ""),
      (error) => finish(null, explain(error)),
    );
  });

  return shown && shown.subject === subject ? shown : { data: null, error: "" };
}

/** @param {Answer<unknown>} answer @param {number} intervalMs */
function isDue({ failures, at }, intervalMs) {
  const retryDelayMs = failures ? Math.min(MIN_RETRY_DELAY_MS * 2 ** (failures - 1), MAX_RETRY_DELAY_MS) : Infinity;
  return performance.now() - at >= Math.min(intervalMs, retryDelayMs);
}

/**
 * Loads the JSON at `path`, as `useLoad` does.
 * @param {string} path @param {LoadOptions<any>} [options] @returns {{data: unknown, error: string}}
 */
export const useResource = (path, options) =>
  useLoad(path, async (signal) => (await request(path, { signal })).json(), options);

/**
 * Loads the details of a host or instance, and again when it changes.
 * @param {"hosts" | "instances"} kind @param {string} name
 */
export function useDetails(kind, name) {
  const instance = kind === "instances" ? cluster.instances.get(name) : undefined;
  const event = cluster.events.findLast((one) => [one.instance, one.node].includes(name) || one.vm === instance?.vm);
  // What the loss of a host would cause also depends on its instances, and on the other hosts.
  const lossInputs = kind === "hosts" && [
    [...cluster.instances.values()].filter(({ node }) => node === name),
    cluster.status?.losses,
  ];
  const { data, error } = useResource(`${kind}/${name}`, {
    hosts: instance && [instance.node],
    triggers: [cluster[kind].get(name), event?.number, lossInputs],
    intervalMs: DETAILS_INTERVAL_MS,
  });
  return { data, error: error && `Cannot load the details: ${error}` };
}

/** Returns whether a host that did not answer is reachable, so that a retry may succeed. @param {{missing: string[]}} answer */
export const lacksReachableHost = ({ missing }) => missing.some((host) => cluster.hosts.get(host)?.alive);

/** Says that a list lacks the answers of these hosts, if any. @param {string} what @param {string[]} hosts */
export const missingFrom = (what, hosts = []) =>
  hosts.length ? `${what} may be incomplete. No answer from ${hosts.join(", ")}.` : "";
