// The log of an instance or task: streamed from its current host, and fetched from its previous hosts.

import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { explain, objects, openStream } from "./agent.js";
import { fault, html, linked, moment, Panel } from "./components.js";
import { useLoad } from "./resource.js";

const MAX_LINES = 1000;
const EARLIER_HOSTS = 3;
const RECONNECT_DELAY_MS = 1000;
const GAP = "[lines left out; run `blixard logs` for the full log]";
const TRUNCATED = "Earlier lines are left out. Run `blixard logs` for the full log.";

/** @typedef {LogLine & {host: string, key: number}} ShownLine */

/** Merges the lines of several hosts by time. */
class LogReader {
  /** @type {ShownLine[]} */
  lines = [];
  /** For each queried host, the time of its last line and its latest error. @type {Map<string, {last: number, error: string}>} */
  hosts = new Map();
  /** Whether there are lines before the first one. */
  isTruncated = false;
  #nextKey = 0;

  /** @param {string} path @param {string} search @param {() => void} changed */
  constructor(path, search, changed) {
    this.path = path;
    this.search = search;
    this.changed = changed;
  }

  /**
   * Adds the lines of a host that are not shown yet, and returns whether the host has sent all.
   * @param {string} host @param {{follow: boolean, signal: AbortSignal}} options
   */
  async read(host, { follow, signal }) {
    const progress = this.hosts.get(host) ?? { last: 0, error: "" };
    this.hosts.set(host, progress);
    const shownUntil = progress.last;
    let mayHaveGap = shownUntil > 0;
    // The additional line shows whether there are earlier ones.
    const newest = String(MAX_LINES + 1);
    const query = new URLSearchParams({ host, follow: String(follow), newest, search: this.search });
    try {
      const response = await openStream(`${this.path}?${query}`, signal);
      progress.error = "";
      this.changed();
      for await (const batch of objects(response)) {
        const added = /** @type {LogLine[]} */ (batch.lines).filter((line) => line.at > shownUntil);
        if (mayHaveGap && added.length && added.length === batch.lines.length) {
          added.unshift({ at: added[0].at, text: GAP, instance: "", by_systemd: true });
        }
        mayHaveGap &&= !batch.lines.length;
        progress.last = added.at(-1)?.at ?? progress.last;
        const all = [...this.lines, ...added.map((line) => ({ ...line, host, key: this.#nextKey++ }))];
        this.isTruncated ||= all.length > MAX_LINES;
        this.lines = all.sort((one, other) => one.at - other.at).slice(-MAX_LINES);
        this.changed();
      }
      return true;
    } catch (error) {
      if (signal.aborted) return false;
      progress.error = `Cannot load the log from ${host}: ${explain(error)}`;
      this.changed();
      return false;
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
  useLoad(reader, (signal) => reader.read(host, { follow: true, signal }), {
    hosts: [host],
    intervalMs: RECONNECT_DELAY_MS,
    waits: !host,
  });
  useLoad(reader, (signal) => Promise.all(others.map((other) => reader.read(other, { follow: false, signal }))), {
    hosts: others,
    isPartial: (complete) => complete.includes(false),
  });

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
  const errors = [host, ...others].map((source) => reader.hosts.get(source)?.error ?? "").filter(Boolean);
  return html`<${Panel} title="Log" tools=${searchBox}>
    ${reader.isTruncated && html`<p class="faint">${linked(TRUNCATED)}</p>`}
    <div ref=${box} class="screen" role="log" aria-label="Log lines" aria-live="off" tabindex="0">${rendered}</div>
    ${!rendered.length && !errors.length && html`<p class="faint">${search ? "No matching lines." : "No log lines yet."}</p>`}
    ${errors.map(fault)}
  <//>`;
}

/** @param {ShownLine} line */
const logLine = ({ key, at, host, text, by_systemd }) => html`
  <div key=${key} class=${by_systemd ? "faint" : null}>${moment(at / 1000)}<span class="faint">${` ${host}  `}</span>${text}</div>`;
