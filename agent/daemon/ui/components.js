// The markup that all views share. Preact renders strings as text, never as markup.

import htm from "htm";
import { h } from "preact";
import { cluster, connection } from "./cluster.js";
import { bytes, duration, localTime, rate } from "./format.js";
import { condition, toneOf } from "./health.js";
import { useLoad } from "./resource.js";

export const html = htm.bind(h);

/** @param {{title: string, tone?: string, tools?: Children, children: Children}} props */
export const Panel = ({ title, tone = "", tools, children }) => html`
  <section class="panel ${tone}" aria-label=${title}>
    <div class="row"><h2>${title}</h2>${tools && html`<div class="row last">${tools}</div>`}</div>
    ${children}
  </section>`;

/** The components that `Lazy` has loaded. @type {Map<unknown, import("preact").ComponentType<any>>} */
const LOADED = new Map();

/**
 * Renders a component whose module loads on demand. Other props are passed on.
 * @param {{load: () => Promise<import("preact").ComponentType<any>>}} props
 */
export function Lazy({ load, ...props }) {
  const { data, error } = useLoad(load, load, { waits: LOADED.has(load) });
  // Code does not become outdated, and the component must keep its state.
  if (data) LOADED.set(load, data);
  const component = LOADED.get(load);
  if (component) return h(component, props);
  if (!error) return connection.fault && html`<p class="faint">This part loads when the connection is back.</p>`;
  // Older browsers never retry a module that has failed to load.
  return html`<p class="bad words" role="alert">
    Cannot load this part of the web UI: the agent was upgraded or is unreachable. ${reloadButton()}
  </p>`;
}

export const reloadButton = () => html`<button onClick=${() => location.reload()}>Reload</button>`;

/** @param {string} tone @param {string} text */
export const badge = (tone, text) => html`<span class="badge ${tone}">${text}</span>`;

/** @param {Host} host */
export const hostBadge = (host) => badge(condition(host).tone, condition(host).word);

/** Renders an error message, if there is one. @param {string} text */
export const fault = (text) => text && html`<p class="bad words">${linked(text)}</p>`;

/** @param {Children[]} items */
export const lines = (items) => html`<ul class="lines">${items.map((item) => html`<li>${item}</li>`)}</ul>`;

/** Returns a CSS length. @param {number} part from 0 to 1 */
export const share = (part) => `${Math.round(100 * Math.min(part, 1))}%`;

/** @param {number} part from 0 to 1 */
export const bar = (part) => html`<span class="bar" style=${{ "--part": share(part) }} />`;

/** Renders a description list, omitting terms without a value. @param {Record<string, Children>} all */
export function facts(all) {
  const given = Object.entries(all).filter(([, value]) => value || value === 0);
  return html`<dl>${given.map(([term, value]) => html`<dt>${term}</dt><dd>${value}</dd>`)}</dl>`;
}

/** @param {number} at Unix time in milliseconds */
export const moment = (at) => html`<time title=${new Date(at).toUTCString()}>${localTime(at)}</time>`;

/** Returns the age of a Unix time, by the agent's clock. @param {number} at */
export const since = (at) => (at && cluster.status ? duration(cluster.status.now - at) : "");

/** @param {string} name */
export const hostLink = (name) => name && html`<a href="#/hosts/${name}">${name}</a>`;

/** @param {string} name */
export const instanceLink = (name) => html`<a href="#/vms/${name}">${name}</a>`;

/** Renders the commands in a message as code. @param {string} text @param {(prose: string) => Children} render */
export const withCommands = (text, render = (prose) => prose) =>
  text.split("`").map((part, place) => (place % 2 ? html`<code>${part}</code>` : render(part)));

/** Renders a message from the agent, with commands as code and names as links. @param {string} text */
export function linked(text) {
  /** @param {string} word */
  const link = (word) =>
    cluster.instances.has(word) ? instanceLink(word) : cluster.hosts.has(word) ? hostLink(word) : word;
  return html`<span>${withCommands(text, (prose) => prose.split(/([\w-]+)/).map(link))}</span>`;
}

/** Renders the second copy of an instance's volumes, with the progress of its sync. @param {Standby} standby */
export function standbyCopy({ host, purpose, state, complete_at, unclean, progress, writes_wait }) {
  const done = progress ? progress.total_bytes - progress.remaining_bytes : 0;
  // The copy of a move is incomplete until its last step, which is no fault.
  const shown =
    purpose === "move" && toneOf(state) !== "good"
      ? badge("busy", "copying")
      : badge(toneOf(state), state.replaceAll("-", " "));
  return html`<span>
    ${purpose === "move" ? "moving to" : "replica on"} ${hostLink(host)} ${shown}
    ${writes_wait && html` ${badge("bad", "writes wait")}`}
    ${progress && ` ${bytes(done)} of ${bytes(progress.total_bytes)}`}
    ${complete_at > 0 && html`; ${unclean ? "unclean" : "complete"} copy of ${moment(complete_at)}`}
    ${progress && bar(done / (progress.total_bytes || 1))}
  </span>`;
}

/** Renders a live migration with the progress of its current pass. @param {Migration} migration */
export const liveMigration = ({ host, phase, progress }) => html`<span>
  migrating live to ${hostLink(host)}: ${phase}
  ${progress && `, ${bytes(progress.sent_bytes)} sent`}
  ${progress && progress.throttle_percent > 0 && `, CPUs throttled by ${progress.throttle_percent} %`}
  ${progress && bar(1 - progress.remaining_bytes / (progress.total_bytes || 1))}
</span>`;

/** Renders the current step of a volume job. @param {VolumeJob} job */
export function jobProgress({ state, progress }) {
  if (!progress) return state;
  const { step, done_bytes, total_bytes, bytes_per_second, seconds_left, detail } = progress;
  const details = [
    total_bytes ? `${step} ${bytes(done_bytes)} of ${bytes(total_bytes)}` : step,
    bytes_per_second && rate(bytes_per_second),
    seconds_left && `${duration(seconds_left * 1000)} left`,
    detail,
  ];
  return [details.filter(Boolean).join(", "), total_bytes > 0 && bar(done_bytes / total_bytes)];
}

/** Renders what has happened, with links to the event's instance and host. @param {ClusterEvent} event */
export function eventSentence({ kind, sentence = kind, instance, node }) {
  /** @param {string} word */
  const link = (word) => (word === instance ? instanceLink(word) : word === node ? hostLink(word) : word);
  return sentence.split(/( )/).filter(Boolean).map(link);
}

/** Renders events as a list, newest first. @param {ClusterEvent[]} events */
export function eventList(events) {
  /** @param {ClusterEvent} event */
  const item = (event) => html`<li key=${event.number}>
    <div>${moment(event.at)} <b class="words ${toneOf(event.job_outcome || event.kind)}">${eventSentence(event)}</b></div>
    ${event.details && html`<div class="faint">${event.details}</div>`}
  </li>`;
  if (!events.length) return html`<p class="faint">No events.</p>`;
  return html`<ul class="lines events">${events.toReversed().map(item)}</ul>`;
}
