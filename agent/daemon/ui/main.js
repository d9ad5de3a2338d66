// The web UI's entry point: sign-in, the connection to the agent, and routing.

import { AgentError, explain, forgetKey, key, objects, redeem, repeat, storeKey } from "./agent.js";
import { applyEvents, applyStatus, cluster, linked } from "./cluster.js";
import { count, h, moment, update } from "./dom.js";
import { oneHost } from "./host.js";
import { oneInstance } from "./instance.js";
import { allProblems, overview } from "./overview.js";
import { allEvents, allHosts, allInstances } from "./tables.js";

/** The connection is considered dead when a status is overdue by this much. */
const STATUS_TIMEOUT_MS = 5000;
const THEME = "blixard-theme";

/** The views, keyed by path. @type {Record<string, View>} */
const VIEWS = {
  "": overview,
  problems: allProblems,
  vms: allInstances,
  hosts: allHosts,
  events: allEvents,
  "vms/": oneInstance,
  "hosts/": oneHost,
};

/** @param {string} id */
const part = (id) => /** @type {HTMLInputElement} */ (document.getElementById(id));
/** The user port serves TLS; `blixard web` does not. */
const usesPassword = location.protocol === "https:";

/** @type {{draw: ReturnType<View>, end: AbortController} | null} */
let view = null;
/** Why the displayed state is stale, or empty if it is current. */
let fault = "";
let frame = 0;

function redraw() {
  cancelAnimationFrame(frame);
  frame = requestAnimationFrame(() => {
    drawFrame();
    const wanted = part("filter").value.toLowerCase().split(/\s+/).filter(Boolean);
    view?.draw((...words) => wanted.every((piece) => words.some((word) => word.toLowerCase().includes(piece))));
  });
}

function drawFrame() {
  const { status, visitor } = cluster;
  const noLeader =
    status && !status.cluster.quorum && `${status.cluster.answered_by} has no leader, so this view may be out of date.`;
  const notice = fault
    ? [
        `Not connected: ${fault}. `,
        status && ["Showing the cluster as of ", moment(status.now).textContent, ". "],
        usesPassword
          ? "Retrying. Other hosts may also serve the web UI."
          : "Retrying. Check that blixard web is still running.",
      ]
    : noLeader;
  part("notice").hidden = !notice;
  update(part("notice"), notice);
  document.body.classList.toggle("stale", Boolean(fault));
  if (!status) return;
  const verdict = fault ? "Not connected" : status.problem_count ? count(status.problem_count, "problem") : "Healthy";
  part("verdict").className = `badge ${fault || status.problem_count ? "bad" : "good"}`;
  update(part("verdict"), verdict);
  update(part("visitor"), `${visitor.name} (${visitor.role}), served by ${status.cluster.answered_by}`);
}

function route() {
  if (location.hash.startsWith("#link=")) return location.reload();
  if (!cluster.status) return;
  const [, kind = "", name = ""] = /^#\/(problems$|events$|vms|hosts)(?:\/([a-z0-9-]+))?$/.exec(location.hash) ?? [];
  view?.end.abort();
  const end = new AbortController();
  const root = h("div", { id: "view" });
  part("view").replaceWith(root);
  view = { draw: VIEWS[name ? `${kind}/` : kind]({ root, name, signal: end.signal, redraw }), end };
  for (const link of document.querySelectorAll("nav a"))
    link.ariaCurrent = link.getAttribute("href") === `#/${kind}` ? "page" : null;
  document.title = [name || kind, "Blixard"].filter(Boolean).join(" · ");
  Object.assign(part("filter"), { value: "", hidden: Boolean(name) });
  part("main").focus({ preventScroll: true });
  scrollTo(0, 0);
  redraw();
}

/** Streams cluster updates over one connection. @param {AbortSignal} signal */
async function follow(signal) {
  const late = new AbortController();
  if (cluster.status) {
    // The tab was hidden, perhaps for hours.
    fault ||= "updates were paused while the tab was hidden";
    redraw();
  }
  let [timer, isSnapshot] = [setTimeout(() => late.abort(), 3 * STATUS_TIMEOUT_MS), true];
  for await (const message of objects("live", AbortSignal.any([signal, late.signal]))) {
    if (message.visitor) cluster.visitor = message.visitor;
    else if (message.events) applyEvents(message.events);
    else {
      applyStatus(message, isSnapshot);
      clearTimeout(timer);
      [timer, isSnapshot, fault] = [setTimeout(() => late.abort(), message.next_ms + STATUS_TIMEOUT_MS), false, ""];
      if (!view) route();
    }
    redraw();
  }
}

function connect() {
  const end = new AbortController();
  showSignIn(null);
  repeat(end.signal, follow, (error) => {
    fault = explain(error);
    if (error instanceof AgentError && error.status === 401) {
      end.abort();
      view?.end.abort();
      forgetKey();
      showSignIn(fault);
      [view, cluster.status, fault] = [null, null, ""];
    }
    redraw();
  });
}

/** @param {string | null} why null hides the form */
function showSignIn(why) {
  document.body.classList.toggle("signed-out", why !== null);
  part("sign-in").hidden = why === null;
  part("by-password").hidden = !usesPassword;
  part("sign-out").hidden = why !== null || !usesPassword;
  update(part("refusal"), why && linked(why));
  ["view", "visitor"].forEach((id) => update(part(id)));
  if (why !== null) part("password").focus();
}

/** @param {KeyboardEvent} event */
function shortcut(event) {
  const isTyping = event.target instanceof Element && event.target.closest("input, textarea, select, dialog");
  if (event.target === part("filter") && ["Escape", "Enter"].includes(event.key)) part("main").focus();
  if (isTyping || event.ctrlKey || event.altKey || event.metaKey) return;
  const target = document.querySelector(`[aria-keyshortcuts="${CSS.escape(event.key)}"]`);
  if (!(target instanceof HTMLElement)) return;
  event.preventDefault();
  target.focus();
  target.click();
}

/** @param {string} theme */
function setTheme(theme) {
  document.documentElement.dataset.theme = part("theme").value = theme;
  localStorage.setItem(THEME, theme);
}

function start() {
  const [, link] = /^#link=([\w-]+)/.exec(location.hash) ?? [];
  if (link) redeem(link);
  if (link || key() !== null) connect();
  else showSignIn(usesPassword ? "" : "open the link that `blixard web` printed");
  if (location.hash.startsWith("#link=")) history.replaceState(null, "", "#/");
}

addEventListener("hashchange", route);
addEventListener("keydown", shortcut);
part("filter").oninput = redraw;
part("theme").onchange = () => setTheme(part("theme").value);
part("sign-out").onclick = () => {
  forgetKey();
  location.reload();
};
part("sign-in").onsubmit = (event) => {
  event.preventDefault();
  storeKey(part("password").value, part("remember").checked);
  part("password").value = "";
  connect();
};
start();
setTheme(localStorage.getItem(THEME) ?? "");
