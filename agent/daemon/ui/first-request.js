// Requests the status while the browser loads the modules. It is inlined, so it runs before any of them.

/** The first request for `page/live`, or null if there is no key. It also redeems a link from `blixard web`. */
var firstRequest = (() => {
  const KEY = "blixard-key";
  const storedKey = sessionStorage.getItem(KEY) ?? localStorage.getItem(KEY);
  const linkKey = /^#link=([\w-]+)/.exec(location.hash)?.[1];
  if (location.hash.startsWith("#link=")) history.replaceState(null, "", "#/");
  const end = new AbortController();

  /** @param {string} key @param {Record<string, string>} headers */
  const open = (key, headers = {}) =>
    fetch("page/live", { headers: { authorization: `Bearer ${key}`, ...headers }, signal: end.signal });

  /** Exchanges the link's key for a new random key. @param {string} linkKey */
  async function redeem(linkKey) {
    const newKey = [...crypto.getRandomValues(new Uint32Array(6))].map((number) => number.toString(16)).join("");
    const response = await open(newKey, { "blixard-link": linkKey });
    // This browser may have redeemed the link already.
    if (response.status === 401) return storedKey === null ? response : open(storedKey);
    sessionStorage.removeItem(KEY);
    localStorage.setItem(KEY, newKey);
    return response;
  }

  const response = linkKey ? redeem(linkKey) : storedKey !== null && open(storedKey);
  if (!response) return null;
  // A hidden tab must not hold a connection. The modules report a failure.
  response.then(
    () => document.hidden && end.abort(),
    () => {},
  );
  return { response, end };
})();
