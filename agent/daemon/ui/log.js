// The log of an instance or task: streamed from its current host, and fetched from its previous hosts.

import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { explain, objects, openStream, repeat } from "./agent.js";
import { fault, html, moment, Panel } from "./components.js";

const MAX_LINES = 1000;
const EARLIER_HOSTS = 3;
const GAP = "[lines left out; run `blixard logs` for the full log]";

/** @typedef {LogLine & {host: string, key: number}} ShownLine */

/** Merges the lines of several hosts by time. */
class LogReader {
  /** @type {ShownLine[]} */
  lines = [];
  /** For each queried host, the time of its last line and its latest error. @type {Map<string, {last: number, error: string}>} */
  hosts = new Map();
  #nextKey = 0;

  /** @param {string} path @param {string} search @param {() => void} changed */
  constructor(path, search, changed) {
    this.path = path;
    this.search = search;
    this.changed = changed;
  }

  /** Adds the lines of a host that are not shown yet. @param {string} host @param {{follow: boolean, signal: AbortSignal}} options */
  async read(host, { follow, signal }) {
    const progress = this.hosts.get(host) ?? { last: 0, error: "" };
    this.hosts.set(host, progress);
    const shownUntil = progress.last;
    let mayHaveGap = shownUntil > 0;
    const query = new URLSearchParams({ host, follow: String(follow), search: this.search });
    try {
      for await (const batch of objects(await openStream(`${this.path}?${query}`, signal))) {
        const added = /** @type {LogLine[]} */ (batch.lines).filter((line) => line.at > shownUntil);
        if (mayHaveGap && added.length && added.length === batch.lines.length) {
          added.unshift({ at: added[0].at, text: GAP, by_systemd: true });
        }
        mayHaveGap &&= !batch.lines.length;
        progress.last = added.at(-1)?.at ?? progress.last;
        progress.error = "";
        const all = [...this.lines, ...added.map((line) => ({ ...line, host, key: this.#nextKey++ }))];
        this.lines = all.sort((one, other) => one.at - other.at).slice(-MAX_LINES);
        this.changed();
      }
    } catch (error) {
      if (signal.aborted) return;
      progress.error = `Cannot load the log from ${host}: ${explain(error)}`;
      this.changed();
    }
  }
}

/**
 * `host` is empty if nothing runs, and `earlier` lists the previous hosts, oldest first.
 * @param {{path: string, host: string, earlier: string[]}} props
 */
export function Log({ path, host, earlier }) {
  const [search, setSearch] = useState("");
  const [, setRevision] = useState(0);
  const reader = useMemo(
    () => new LogReader(path, search, () => setRevision((revision) => revision + 1)),
    [path, search],
  );
  const others = [...new Set(earlier.toReversed())].filter((other) => other && other !== host).slice(0, EARLIER_HOSTS);
  useEffect(() => {
    const end = new AbortController();
    if (host) repeat(end.signal, (signal) => reader.read(host, { follow: true, signal }), reportError);
    return () => end.abort();
  }, [reader, host]);
  useEffect(() => {
    const end = new AbortController();
    others.forEach((other) => reader.read(other, { follow: false, signal: end.signal }));
    return () => end.abort();
  }, [reader, others.join()]);

  const box = useRef(/** @type {HTMLElement | null} */ (null));
  const shown = box.current;
  const isAtEnd = !shown || shown.scrollTop + shown.clientHeight >= shown.scrollHeight - 8;
  useLayoutEffect(() => {
    if (isAtEnd) box.current?.scrollTo(0, box.current.scrollHeight);
  }, [reader.lines]);
  const rendered = useMemo(() => reader.lines.map(logLine), [reader.lines]);

  /** @param {{currentTarget: HTMLInputElement}} event */
  const submit = (event) => setSearch(event.currentTarget.value);
  /** @param {{currentTarget: HTMLInputElement}} event */
  const clear = (event) => event.currentTarget.value || setSearch("");
  const searchBox = html`
    <input type="search" aria-label="Search the log" placeholder="Search, then Enter" onChange=${submit} onInput=${clear} />`;
  return html`<${Panel} title="Log" tools=${searchBox}>
    <div ref=${box} class="screen" role="log" aria-label="Log lines" aria-live="off" tabindex="0">${rendered}</div>
    ${!rendered.length && html`<p class="faint">${search ? "No matching lines." : "No log lines yet."}</p>`}
    ${[...reader.hosts.values()].map(({ error }) => fault(error))}
  <//>`;
}

/** @param {ShownLine} line */
const logLine = ({ key, at, host, text, by_systemd }) => html`
  <div key=${key} class=${by_systemd ? "faint" : null}>${moment(at / 1000)}<span class="faint">${` ${host}  `}</span>${text}</div>`;
