// Requests the status while the browser loads the modules. It is inlined, so it runs before any of them.

/**
 * Like `fetch`, for a response that stays open. `blixard web` sends its body over a WebSocket, so that it occupies none
 * of the browser's six HTTP/1.1 connections; see src/commands/web/sockets.rs.
 * @param {string} path @param {Record<string, string>} headers @param {AbortSignal} signal
 */
async function fetchStream(path, headers, signal) {
  const response = await fetch(`page/${path}`, { headers: { ...headers, "blixard-socket": "accepted" }, signal });
  const ticket = response.headers.get("blixard-socket");
  if (!ticket) return response;
  const socket = new WebSocket(new URL(`sockets/${ticket}`, location.href).href.replace(/^http/, "ws"));
  socket.binaryType = "arraybuffer";
  const close = () => {
    socket.onmessage = socket.onclose = null;
    socket.close();
  };
  const body = new ReadableStream({
    start(stream) {
      socket.onmessage = ({ data }) => stream.enqueue(new Uint8Array(data));
      socket.onclose = ({ wasClean }) => (wasClean ? stream.close() : stream.error(new Error("connection lost")));
      signal.addEventListener("abort", () => {
        close();
        stream.error(signal.reason);
      });
    },
    cancel: close,
  });
  const isCompressed = response.headers.get("blixard-socket-encoding") === "gzip";
  return new Response(isCompressed ? body.pipeThrough(new DecompressionStream("gzip")) : body, response);
}

/**
 * Returns the key of this tab, or null. A tab that was on another site or closed has missed the message to sign out, so
 * its own key is valid only until the next sign-out in this browser.
 */
function storedKey() {
  const hasMissedSignOut = sessionStorage.getItem("blixard-sign-out") !== localStorage.getItem("blixard-sign-out");
  if (hasMissedSignOut) sessionStorage.removeItem("blixard-key");
  return sessionStorage.getItem("blixard-key") ?? localStorage.getItem("blixard-key");
}

/** The first request for `page/live`, or null if there is no key. It also redeems a link from `blixard web`. */
var firstRequest = (() => {
  const KEY = "blixard-key";
  const ownKey = storedKey();
  const linkKey = /^#link=([\w-]+)/.exec(location.hash)?.[1];
  if (location.hash.startsWith("#link=")) history.replaceState(null, "", "#/");
  const end = new AbortController();

  /** @param {string} key @param {Record<string, string>} headers */
  const open = (key, headers = {}) => fetchStream("live", { authorization: `Bearer ${key}`, ...headers }, end.signal);

  /** Exchanges the link's key for a new random key. @param {string} linkKey */
  async function redeem(linkKey) {
    const newKey = [...crypto.getRandomValues(new Uint32Array(6))].map((number) => number.toString(16)).join("");
    const response = await open(newKey, { "blixard-link": linkKey });
    // This browser may have redeemed the link already.
    if (response.status === 401) return ownKey === null ? response : open(ownKey);
    sessionStorage.removeItem(KEY);
    localStorage.setItem(KEY, newKey);
    return response;
  }

  const response = linkKey ? redeem(linkKey) : ownKey !== null && open(ownKey);
  if (!response) return null;
  // A hidden tab must not hold a stream. The modules report a failure.
  response.then(
    () => document.hidden && end.abort(),
    () => {},
  );
  return { response, end };
})();
