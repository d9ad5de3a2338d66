// Requests to the agent, and their bearer key: a user's password, or a key exchanged for a `blixard web` link.

/** The names of the stored key and of the id of the latest sign-out, which first-request.js also uses. */
const KEY = "blixard-key";
const SIGN_OUT = "blixard-sign-out";
const RETRY_DELAY_MS = 1000;

/** An error response from the agent. */
export class AgentError extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export function forgetKey() {
  sessionStorage.removeItem(KEY);
  localStorage.removeItem(KEY);
}

/** @param {string} typed @param {boolean} outlivesTab */
export function storeKey(typed, outlivesTab) {
  forgetKey();
  const latestSignOut = localStorage.getItem(SIGN_OUT);
  if (latestSignOut === null) sessionStorage.removeItem(SIGN_OUT);
  else sessionStorage.setItem(SIGN_OUT, latestSignOut);
  (outlivesTab ? localStorage : sessionStorage).setItem(KEY, typed.replace(/[^a-z0-9]/gi, ""));
}

/** Connects the tabs of this browser, because a key that does not outlive its tab is not stored for the others. */
const tabs = new BroadcastChannel(KEY);

/** Exchanges the key with the other tabs. @param {() => void} received called if this tab had no key, and now has one */
export function shareKey(received) {
  tabs.onmessage = ({ data }) => {
    if (data.wantsKey && storedKey()) tabs.postMessage({ key: storedKey() });
    if (data.signsOut) leave();
    if (data.key && !storedKey()) {
      storeKey(data.key, false);
      received();
    }
  };
  if (!storedKey()) tabs.postMessage({ wantsKey: true });
  // Back can restore a page as it was, with the cluster still on display.
  addEventListener("pageshow", ({ persisted }) => persisted && !storedKey() && location.reload());
}

/** Signs out all tabs, because any other would sign this one in again. */
export function signOut() {
  localStorage.setItem(SIGN_OUT, crypto.randomUUID());
  tabs.postMessage({ signsOut: true });
  leave();
}

function leave() {
  forgetKey();
  location.reload();
}

/** @param {unknown} error */
export const explain = (error) => (error instanceof AgentError ? error.message : "the agent is unreachable");

/** @param {Response} response */
async function successful(response) {
  if (!response.ok) throw new AgentError(response.status, await response.text());
  return response;
}

/** Aborts the open requests. */
let silence = new AbortController();

/** Fails all open requests. A frozen host closes no connection, so they would wait forever. */
export function abandonRequests() {
  silence.abort();
  silence = new AbortController();
}

/** @param {string} path @param {RequestInit} options */
export async function request(path, options = {}) {
  const headers = { authorization: `Bearer ${storedKey()}`, ...options.headers };
  const signal = AbortSignal.any(options.signal ? [options.signal, silence.signal] : [silence.signal]);
  return successful(await fetch(`page/${path}`, { ...options, headers, signal }));
}

/** Requests a response that stays open until `signal` aborts. @param {string} path @param {AbortSignal} signal */
export const openStream = async (path, signal) =>
  successful(await fetchStream(path, { authorization: `Bearer ${storedKey()}` }, signal));

/** Opens the status stream, or takes over the one that first-request.js has opened. @param {AbortSignal} signal */
export async function openStatusStream(signal) {
  const first = firstRequest;
  firstRequest = null;
  if (!first || first.end.signal.aborted) return openStream("live", signal);
  signal.addEventListener("abort", () => first.end.abort());
  return successful(await first.response);
}

/** @param {string} path @param {object} body @param {AbortSignal} [signal] */
export const post = (path, body, signal) =>
  request(path, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: JSON.stringify(body),
    signal,
  });

/** @template Chunk @param {ReadableStream<Chunk> | null | undefined} stream */
export async function* chunks(stream) {
  const reader = stream?.getReader();
  for (let chunk = await reader?.read(); chunk && !chunk.done; chunk = await reader?.read()) yield chunk.value;
}

/** Streams the objects of a JSON Lines response. @param {Response} response @returns {AsyncGenerator<any>} */
export async function* objects(response) {
  let rest = "";
  for await (const chunk of chunks(response.body?.pipeThrough(new TextDecoderStream()))) {
    const whole = (rest + chunk).split("\n");
    rest = whole.pop() ?? "";
    for (const object of whole.map((line) => JSON.parse(line))) {
      if (object.error !== undefined) throw new AgentError(0, object.error);
      yield object;
    }
  }
}

/** @param {number} ms */
const sleep = (ms) => new Promise((resume) => setTimeout(resume, ms));

/**
 * Restarts `work` whenever it finishes, until `signal` aborts. Pauses while the tab is hidden, because the agent
 * limits the streams of a user.
 * @param {AbortSignal} signal @param {(signal: AbortSignal) => Promise<unknown>} work
 * @param {(error: unknown) => void} failed
 */
export async function repeat(signal, work, failed) {
  while (!signal.aborted) {
    if (document.hidden)
      await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    if (signal.aborted) return;
    const attempt = new AbortController();
    const either = AbortSignal.any([signal, attempt.signal]);
    document.addEventListener("visibilitychange", () => attempt.abort(), { signal: either });
    await work(either).catch((error) => either.aborted || failed(error));
    if (!either.aborted) await sleep(RETRY_DELAY_MS);
    attempt.abort();
  }
}
