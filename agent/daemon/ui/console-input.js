// Sends input to a serial or graphical console: in order, and either promptly or not at all.

import { AgentError, request } from "./agent.js";
import { connection } from "./cluster.js";

const MAX_REQUEST_BYTES = 16384;
const TIMEOUT_MS = 10_000;
const LATE = `input that did not arrive within ${TIMEOUT_MS / 1000} s was dropped`;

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
