// Sends the requests of a dialog. Like the CLI, it restarts or moves the replicas of a VM one after the other.

import { AgentError, explain, post } from "./agent.js";
import { changes, cluster, notify } from "./cluster.js";
import { stateOf } from "./health.js";

const TIMEOUT_MS = 30_000;
/** The interval at which an action is repeated while the disruption budget defers it. */
const RETRY_INTERVAL_MS = 1000;
const UNKNOWN_OUTCOME =
  "The agent has not responded, so the outcome is unknown. Check the events before you try again.";

/** @typedef {{action: string, to: string, instance?: string}} Body */
/** @typedef {{stage: "waiting" | "accepted" | "done" | "failed" | "skipped", text?: string}} Result */
/** A restart or a move that the cluster has accepted. @typedef {{index: number, generation: number | null}} Begun */

/** Returns the VM whose replicas must take turns with this request, if there is one. @param {Body} body */
const turnOf = ({ action, instance = "" }) =>
  ["restart", "move"].includes(action) ? cluster.instances.get(instance)?.vm : undefined;

/** Returns whether any request has to wait for another. @param {Body[]} bodies */
export function hasTurns(bodies) {
  const vms = bodies.map(turnOf).filter(Boolean);
  return new Set(vms).size < vms.length;
}

/**
 * Sends the requests in their order, and returns their results. A replica that does not come back ends the turns of its
 * VM, because the next would probably share its fate.
 * @param {Body[]} bodies @param {AbortSignal} signal @param {(results: Result[]) => void} show called at each change
 */
export async function performInTurn(bodies, signal, show) {
  const vms = bodies.map(turnOf);
  const halted = new Set();
  /** @type {Result[]} */
  const results = [];
  for (const [place, body] of bodies.entries()) {
    if (signal.aborted) break;
    const vm = vms[place];
    /** @param {Result} result */
    const report = (result) => {
      results[place] = result;
      show([...results]);
    };
    if (halted.has(vm)) {
      report({ stage: "skipped", text: `An earlier replica of ${vm} has failed.` });
      continue;
    }

    const begun = await send(body, signal, report);
    // The replica may be going down, so the next must not. A refusal, in contrast, has changed nothing.
    if (vm && results[place].text === UNKNOWN_OUTCOME) halted.add(vm);
    if (!begun || !vm || !vms.includes(vm, place + 1)) continue;

    while (!signal.aborted) {
      report(progress(body, begun));
      if (results[place].stage !== "waiting") break;
      await new Promise((resume) => changes.addEventListener("change", resume, { once: true }));
    }
    if (results[place].stage === "failed") halted.add(vm);
  }
  return results;
}

/**
 * Sends one action until the cluster accepts or refuses it, and returns the reply if it was accepted.
 * @param {Body} body @param {AbortSignal} signal @param {(result: Result) => void} report
 * @returns {Promise<Begun | null>}
 */
async function send(body, signal, report) {
  try {
    if (body.action === "move") {
      report({ stage: "waiting", text: `${body.to} is fetching the runner` });
      await prefetch(body);
    }
    report({ stage: "waiting" });
    while (!signal.aborted) {
      const reply = await (await post("actions", body, AbortSignal.timeout(TIMEOUT_MS))).json();
      if (reply.outcome !== "deferred") {
        report({ stage: "accepted" });
        return reply;
      }
      report({ stage: "waiting", text: `${reply.reason}; waiting` });
      await new Promise((resume) => setTimeout(resume, RETRY_INTERVAL_MS));
    }
  } catch (error) {
    const text = error instanceof AgentError ? error.message || `HTTP status ${error.status}` : UNKNOWN_OUTCOME;
    report({ stage: "failed", text });
  } finally {
    cluster.actionCount += 1;
    notify();
  }
  return null;
}

/** Fetches the runner on the target of a move. That may take minutes, so it has no timeout. @param {Body} body */
async function prefetch(body) {
  const end = new AbortController();
  changes.addEventListener("change", () => cluster.hosts.get(body.to)?.alive || end.abort(), { signal: end.signal });
  try {
    await post("actions", { ...body, action: "prefetch" }, end.signal);
  } catch (error) {
    const cause = end.signal.aborted ? "the host is unreachable" : explain(error);
    throw new AgentError(0, `cannot fetch the runner on ${body.to}, so ${body.instance} was not moved: ${cause}`);
  } finally {
    end.abort();
  }
}

/** Returns how far a restart or a move has come. @param {Body} body @param {Begun} begun @returns {Result} */
function progress({ instance: name = "", to }, { index, generation }) {
  if ((cluster.status?.cluster.applied ?? 0) < index) return { stage: "waiting" };
  const shown = cluster.instances.get(name);
  if (!shown) return { stage: "failed", text: `${name} was removed` };

  const { node, reason } = shown;
  const state = stateOf(shown);
  const text = `${name} is ${state.replace("crash loop", "in a crash loop")}${reason && `: ${reason}`}`;
  const isCopying = shown.migration || shown.standby?.purpose === "move" || shown.installing_copy;
  if (isCopying) return { stage: "waiting", text: to ? `${name} is moving to ${to}` : text };
  if (state === "stopped" && !node)
    return to && shown.volumes_host === to ? { stage: "done" } : { stage: "failed", text };

  const isEarlier = generation !== null && shown.generation <= generation;
  if (isEarlier || ["stopping", "pending"].includes(state)) return { stage: "waiting", text };
  if (to && node !== to) return { stage: "failed", text: `${name} is on ${node}, not on ${to}; see its history` };
  if (["running", "paused"].includes(state)) return { stage: "done" };
  return { stage: ["stopped", "failed", "crash loop"].includes(state) ? "failed" : "waiting", text };
}
