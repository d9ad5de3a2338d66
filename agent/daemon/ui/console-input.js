// What the serial and the graphical console share: input that arrives in order, and either promptly or not at all, and a
// connection that follows the guest.

import { AgentError, openStream, request } from "./agent.js";
import { cluster, connection } from "./cluster.js";
import { hasGuest } from "./health.js";

const MAX_REQUEST_BYTES = 16384;
const TIMEOUT_MS = 10_000;
const RECONNECT_INTERVAL_MS = 500;
const LATE = `input that did not arrive within ${TIMEOUT_MS / 1000} s was dropped`;

/**
 * Runs `attach` for each connection to a console, until the VM stops. A connection ends when the guest migrates or
 * restarts, or when its agent does. An error of `attach` or of the first connection is final.
 * @param {string} instance @param {"console" | "display"} kind @param {AbortSignal} signal
 * @param {(output: Response) => Promise<unknown>} attach @param {(remark: string) => void} setRemark
 * @returns {Promise<string>} why the console has closed
 */
export async function followGuest(instance, kind, signal, attach, setRemark) {
  for (let isFirst = true; !signal.aborted; isFirst = false) {
    const shown = cluster.instances.get(instance);
    if (!shown || ["stopped", "failed"].includes(shown.state)) break;

    // Without status updates, the VM may have stopped long ago.
    const isCurrent = !connection.fault && !document.hidden;
    if (isFirst || (isCurrent && hasGuest(shown))) {
      const attempt = new AbortController();
      const opening = openStream(`instances/${instance}/${kind}`, AbortSignal.any([signal, attempt.signal]));
      const output = await opening.catch((error) => {
        if (isFirst || (error instanceof AgentError && [401, 403].includes(error.status))) throw error;
      });
      if (output) await attach(output).finally(() => attempt.abort());
    }
    if (signal.aborted) break;
    setRemark("Reconnecting…");
    await new Promise((resume) => setTimeout(resume, RECONNECT_INTERVAL_MS));
  }
  return "The console closed because the VM stopped.";
}

/**
 * Returns functions that send and end the input, and a promise that rejects at the first failure. Nothing is sent after a failure,
 * because input with a gap could form a different command.
 * @param {Response} output the response that has opened the console
 */
export function consoleInput(output) {
  const path = `consoles/${output.headers.get("blixard-console")}`;
  const { promise: failure, reject } = Promise.withResolvers();
  /** @type {number[]} */
  const waiting = [];
  let waitingSince = 0;
  let isIdle = true;

  async function flush() {
    isIdle = false;
    while (waiting.length) {
      const deadline = waitingSince + TIMEOUT_MS;
      await request(`${path}?deadline=${deadline + connection.clockOffsetMs}`, {
        method: "POST",
        body: new Uint8Array(waiting.splice(0, MAX_REQUEST_BYTES)),
        signal: AbortSignal.timeout(Math.max(0, deadline - Date.now())),
      });
    }
    isIdle = true;
  }

  /** @param {Uint8Array} data */
  function send(data) {
    if (!waiting.length) waitingSince = Date.now();
    data.forEach((byte) => waiting.push(byte));
    if (isIdle) flush().catch((error) => reject(error.name === "TimeoutError" ? new AgentError(0, LATE) : error));
  }

  /** @param {string} reason */
  function fail(reason) {
    isIdle = false;
    waiting.length = 0;
    reject(new AgentError(0, reason));
  }

  return { send, fail, failure };
}
