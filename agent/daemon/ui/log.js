// The log of an instance: streamed from its current host, and fetched from its previous hosts.

import { explain, objects, repeat } from "./agent.js";
import { h, keepingEnd, moment, panel, update } from "./dom.js";

const MAX_LINES = 1000;
const EARLIER_HOSTS = 3;

export class Log {
  #box = h("div", { class: "screen", role: "log", "aria-label": "Log lines", "aria-live": "off", tabindex: "0" });
  #remarks = h("div", "faint");
  panel = panel("Log", "", this.#box, this.#remarks);
  /** The displayed lines, ordered by time. @type {{at: number, element: HTMLElement}[]} */
  #lines = [];
  /**
   * For each queried host, the time of its last line and its latest error.
   * @type {Map<string, {last: number, fault: string}>}
   */
  #hosts = new Map();
  #followed = { host: "", end: new AbortController() };

  /** @param {string} instance @param {AbortSignal} signal */
  constructor(instance, signal) {
    this.instance = instance;
    this.signal = signal;
  }

  /** @param {string} host empty if the instance is not placed @param {string[]} earlier previous hosts, oldest first */
  read(host, earlier) {
    if (host !== this.#followed.host) {
      this.#followed.end.abort();
      // The last lines from the previous host may not have arrived yet.
      if (this.#followed.host) this.#readOnce(this.#followed.host);
      this.#followed = { host, end: new AbortController() };
      const signal = AbortSignal.any([this.signal, this.#followed.end.signal]);
      if (host)
        repeat(
          signal,
          (attempt) => this.#load(host, true, attempt),
          (error) => this.#failed(host, error),
        );
    }
    const others = [...new Set(earlier.toReversed())]
      .filter((other) => other && other !== host)
      .slice(0, EARLIER_HOSTS);
    others.filter((other) => !this.#hosts.has(other)).forEach((other) => this.#readOnce(other));
    this.#remark();
  }

  /** @param {string} host */
  #readOnce(host) {
    this.#load(host, false, this.signal).catch((error) => this.#failed(host, error));
  }

  /** @param {string} host @param {boolean} follow @param {AbortSignal} signal */
  async #load(host, follow, signal) {
    const progress = this.#hosts.get(host) ?? { last: 0, fault: "" };
    this.#hosts.set(host, progress);
    const shownUntil = progress.last;
    let mayHaveGap = shownUntil > 0;
    for await (const batch of objects(`instances/${this.instance}/log?host=${host}&follow=${follow}`, signal)) {
      const lines = /** @type {LogLine[]} */ (batch.lines).filter((line) => line.at > shownUntil);
      if (mayHaveGap && lines.length && lines.length === batch.lines.length) {
        lines.unshift({
          at: lines[0].at,
          text: "[lines left out; run `blixard logs` for the full log]",
          by_systemd: true,
        });
      }
      mayHaveGap &&= !batch.lines.length;
      Object.assign(progress, { last: lines.at(-1)?.at ?? progress.last, fault: "" });
      keepingEnd(this.#box, () => lines.forEach((line) => this.#add(host, line)));
      this.#remark();
    }
  }

  /** @param {string} host @param {LogLine} line */
  #add(host, { at, text, by_systemd }) {
    const element = h("div", by_systemd ? "faint" : "", moment(at / 1000), h("span", "faint", ` ${host}  `), text);
    const place = this.#lines.findLastIndex((line) => line.at <= at) + 1;
    this.#box.insertBefore(element, this.#lines[place]?.element ?? null);
    this.#lines.splice(place, 0, { at, element });
    if (this.#lines.length > MAX_LINES) this.#lines.shift()?.element.remove();
  }

  /** @param {string} host @param {unknown} error */
  #failed(host, error) {
    Object.assign(this.#hosts.get(host) ?? {}, { fault: `Cannot load the log from ${host}: ${explain(error)}` });
    this.#remark();
  }

  #remark() {
    const faults = [...this.#hosts.values()].map(({ fault }) => fault && h("p", "bad words", fault));
    update(this.#remarks, !this.#lines.length && "No log lines yet.", faults);
  }
}
