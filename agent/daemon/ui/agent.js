// Requests to the agent, and their bearer key: a user's password, or a key exchanged for a `blixard web` link.

const KEY = "blixard-key";
const ASK_AGAIN_MS = 1000;

/** @type {{shown: string, drawn: string} | null} */
let redeeming = null;

/** An error response from the agent. */
export class Refusal extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export const key = () => sessionStorage.getItem(KEY) ?? localStorage.getItem(KEY);

export function forgetKey() {
  sessionStorage.removeItem(KEY);
  localStorage.removeItem(KEY);
}

/** @param {string} typed @param {boolean} outlivesTab */
export function keepKey(typed, outlivesTab) {
  forgetKey();
  (outlivesTab ? localStorage : sessionStorage).setItem(KEY, typed.replace(/[^a-z0-9]/gi, ""));
}

/** @param {unknown} error */
export const explain = (error) => (error instanceof Refusal ? error.message : "the agent is unreachable");

/** Makes the next request exchange a link's key for a new random key. @param {string} shown */
export function redeem(shown) {
  const drawn = [...crypto.getRandomValues(new Uint32Array(6))].map((number) => number.toString(16)).join("");
  redeeming = { shown, drawn };
}

/** @param {string} path @param {RequestInit} options @returns {Promise<Response>} */
export async function ask(path, options = {}) {
  const link = redeeming;
  const own = { authorization: `Bearer ${link?.drawn ?? key()}`, ...(link && { "blixard-link": link.shown }) };
  const answer = await fetch(`page/${path}`, { ...options, headers: { ...own, ...options.headers } });
  if (link) {
    redeeming = null;
    if (answer.status !== 401) keepKey(link.drawn, true);
    // This browser may have redeemed the link already.
    else if (key() !== null) return ask(path, options);
  }
  if (!answer.ok) throw new Refusal(answer.status, await answer.text());
  return answer;
}

/** Streams the text of a response. @param {Response} answer */
export async function* pieces(answer) {
  const reader = answer.body?.pipeThrough(new TextDecoderStream()).getReader();
  for (let piece = await reader?.read(); piece && !piece.done; piece = await reader?.read()) yield piece.value;
}

/**
 * Streams the objects of a JSON Lines response.
 * @param {string} path @param {AbortSignal} signal @returns {AsyncGenerator<any>}
 */
export async function* objects(path, signal) {
  let rest = "";
  for await (const piece of pieces(await ask(path, { signal }))) {
    const whole = (rest + piece).split("\n");
    rest = whole.pop() ?? "";
    for (const object of whole.map((line) => JSON.parse(line))) {
      if (object.error !== undefined) throw new Refusal(0, object.error);
      yield object;
    }
  }
}

/** @param {number} ms */
export const pause = (ms) => new Promise((resume) => setTimeout(resume, ms));

/**
 * Restarts `work` whenever it finishes, until `signal` aborts. Pauses while the tab is hidden, because over HTTP/1.1 a
 * browser shares six connections among all its tabs.
 * @param {AbortSignal} signal @param {(signal: AbortSignal) => Promise<unknown>} work
 * @param {(error: unknown) => void} failed
 */
export async function again(signal, work, failed) {
  while (!signal.aborted) {
    if (document.hidden)
      await new Promise((shown) => document.addEventListener("visibilitychange", shown, { once: true }));
    const turn = new AbortController();
    const either = AbortSignal.any([signal, turn.signal]);
    document.addEventListener("visibilitychange", () => turn.abort(), { signal: either });
    await work(either).catch((error) => either.aborted || failed(error));
    if (!either.aborted) await pause(ASK_AGAIN_MS);
    turn.abort();
  }
}
