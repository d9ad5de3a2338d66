// Hooks that load JSON from the agent and keep it current.

import { useEffect, useRef, useState } from "preact/hooks";
import { explain, request } from "./agent.js";
import { cluster } from "./cluster.js";

const DETAILS_INTERVAL_MS = 15_000;

/** Returns a number that changes at this interval. Each status update causes a render. @param {number} intervalMs */
export const tick = (intervalMs) => Math.floor(performance.now() / intervalMs);

/**
 * Loads `path`, and again whenever a value in `triggers` changes. At most one request is open at a time.
 * Nothing is loaded while `triggers` is null.
 * @param {string} path @param {unknown[] | null} triggers @returns {{data: unknown, error: string}}
 */
export function useResource(path, triggers) {
  const wanted = JSON.stringify([path, triggers]);
  const [result, setResult] = useState({ path, loadedFor: "", data: /** @type {unknown} */ (null), error: "" });
  const open = useRef(/** @type {AbortController | null} */ (null));
  useEffect(
    () => () => {
      open.current?.abort();
      open.current = null;
    },
    [path],
  );
  useEffect(() => {
    if (!triggers || open.current || result.loadedFor === wanted) return;
    const own = new AbortController();
    open.current = own;
    request(path, { signal: own.signal })
      .then(async (response) => ({ data: await response.json(), error: "" }))
      .catch((error) => ({ data: result.path === path ? result.data : null, error: explain(error) }))
      .then((outcome) => {
        if (own.signal.aborted) return;
        open.current = null;
        setResult({ path, loadedFor: wanted, ...outcome });
      });
  }, [wanted, result]);
  return result.path === path ? result : { data: null, error: "" };
}

/**
 * Loads the details of a host or instance, and again when it changes.
 * @param {"hosts" | "instances"} kind @param {string} name
 */
export function useDetails(kind, name) {
  const event = cluster.events.findLast((event) => event.instance === name || event.node === name);
  const { data, error } = useResource(`${kind}/${name}`, [
    cluster[kind].get(name),
    event?.number,
    tick(DETAILS_INTERVAL_MS),
  ]);
  return { data, error: error && `Cannot load the latest details: ${error}` };
}
