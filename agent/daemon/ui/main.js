// The web UI's entry point: the frame around the views, sign-in and routing.

import { render } from "preact";
import { useLayoutEffect, useState } from "preact/hooks";
import { shareKey, signOut, storeKey } from "./agent.js";
import { changes, cluster, connect, connection, mayCall, usesPassword } from "./cluster.js";
import { html, Lazy, linked, reloadButton } from "./components.js";
import { count, localTime } from "./format.js";
import { causeCount, Overview, Problems } from "./overview.js";
import { useResource } from "./resource.js";

const THEME = "blixard-theme";
const USAGE_INTERVAL_MS = 10_000;
/** Disk space is not recorded, so each request makes all hosts measure. */
const DISK_SPACE_INTERVAL_MS = 30_000;

/** The navigation. A view with a `call` is shown only to users who may make it. */
const TABS = [
  { path: "", title: "Overview", shortcut: "o" },
  { path: "vms", title: "VMs", shortcut: "v" },
  { path: "hosts", title: "Hosts", shortcut: "h" },
  { path: "tasks", title: "Tasks", shortcut: "t", call: "ListTasks" },
  { path: "jobs", title: "Jobs", shortcut: "j", call: "ListVolumeJobs" },
  { path: "events", title: "Events", shortcut: "e" },
];

/** The views that load on demand, by path. @type {Record<string, () => Promise<(props: ViewProps) => Children>>} */
const VIEWS = {
  vms: async () => (await import("./instances.js")).Instances,
  "vms/": async () => (await import("./instance.js")).InstanceView,
  hosts: async () => (await import("./hosts.js")).Hosts,
  "hosts/": async () => (await import("./host.js")).HostView,
  tasks: async () => (await import("./tasks.js")).Tasks,
  "tasks/": async () => (await import("./tasks.js")).TaskView,
  jobs: async () => (await import("./jobs.js")).Jobs,
  events: async () => (await import("./events.js")).Events,
};

/** Each entry of the browser's history has its own filter. @returns {string} */
const savedFilter = () => history.state?.filter ?? "";

let filter = savedFilter();
let frame = 0;

/** @param {string} id */
const element = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

function route() {
  const match = /^#\/(problems$|events$|jobs$|vms|hosts|tasks)(?:\/([a-z0-9-]+))?$/.exec(location.hash);
  return { path: match?.[1] ?? "", name: match?.[2] ?? "" };
}

function App() {
  const { path, name } = route();
  const { status } = cluster;
  useLayoutEffect(() => {
    document.title = [name || path, "Blixard"].filter(Boolean).join(" · ");
  }, [path, name]);
  return html`
    <${Header} path=${path} hasFilter=${!name} />
    <${Notice} />
    <main id="main" tabindex="-1">
      ${connection.refusal !== null && html`<${SignIn} refusal=${connection.refusal} />`}
      ${status && html`<div id="view" class=${connection.fault && "stale"}><${View} path=${path} name=${name} /></div>`}
    </main>
    <${Footer} />`;
}

/** Keeps the usage and the disk space in `cluster` current, for all views. After a failure, none is shown. */
function useUsage() {
  const waits = !mayCall("ReadUsage");
  const usage = useResource("usage", { intervalMs: USAGE_INTERVAL_MS, waits }).data;
  const diskSpace = useResource("disk-space", { intervalMs: DISK_SPACE_INTERVAL_MS, waits }).data;
  cluster.usage = /** @type {CurrentUsage | null} */ (usage) ?? { hosts: {}, instances: {}, missing: [] };
  cluster.diskSpace = /** @type {typeof cluster.diskSpace | null} */ (diskSpace) ?? {};
}

/** @param {{path: string, name: string}} props */
function View({ path, name }) {
  useUsage();
  const wanted = filter.toLowerCase().split(/\s+/).filter(Boolean);
  /** @type {Filter} */
  const matches = (...words) => wanted.every((piece) => words.some((word) => word.toLowerCase().includes(piece)));
  const call = TABS.find((tab) => tab.path === path)?.call;
  if (call && !mayCall(call)) return html`<p>You do not have access to this view.</p>`;
  const load = VIEWS[name ? `${path}/` : path];
  if (!load) return html`<${path ? Problems : Overview} matches=${matches} />`;
  return html`<${Lazy} key=${location.hash} load=${load} name=${name} matches=${matches} />`;
}

/** @param {{path: string, hasFilter: boolean}} props */
function Header({ path, hasFilter }) {
  const { status } = cluster;
  const icon = document.querySelector("link[rel=icon]")?.getAttribute("href");
  const brand = html`<a class="brand" href="#/"><img src=${icon} alt="" width="22" height="22" />Blixard</a>`;
  if (!status) return html`<header>${brand}</header>`;
  const problems = causeCount(status);
  const verdict = connection.fault ? "Not connected" : problems ? count(problems, "problem") : "Healthy";
  const links = TABS.filter(({ call }) => !call || mayCall(call)).map(
    (tab) => html`
      <a href="#/${tab.path}" aria-keyshortcuts=${tab.shortcut} aria-current=${tab.path === path ? "page" : null}>
        ${tab.title}
      </a>`,
  );
  /** @param {{currentTarget: HTMLInputElement}} event */
  const setFilter = ({ currentTarget }) => {
    filter = currentTarget.value;
    draw();
    history.replaceState({ filter }, "");
  };
  return html`<header>
    ${brand}
    <nav aria-label="Views">${links}</nav>
    <input id="filter" type="search" placeholder="Filter" aria-label="Filter" aria-keyshortcuts="/" autocapitalize="off"
      hidden=${!hasFilter} value=${filter} onInput=${setFilter} />
    <a id="verdict" class="badge ${connection.fault || problems ? "bad" : "good"}" href="#/" aria-live="polite">
      ${verdict}
    </a>
  </header>`;
}

/** Says why the page cannot be trusted, if there is a reason. */
function Notice() {
  const { status } = cluster;
  /** @param {Children} text */
  const notice = (text) => html`<p id="notice" role="alert">${text}</p>`;
  if (connection.fault) {
    const age = status ? `Showing the cluster as of ${localTime(status.now)}. ` : "";
    const hint = usesPassword ? "Other hosts may also serve the web UI." : "Check that blixard web is still running.";
    return notice(`Not connected: ${connection.fault}. ${age}Retrying. ${hint}`);
  }
  if (!status) return null;
  const reasons = [
    !status.cluster.quorum && `${status.cluster.answered_by} has no leader, so this view may be out of date. `,
    connection.isOutdated && html`The agent has another version of the web UI. Reload this page. ${reloadButton()}`,
  ];
  return reasons.some(Boolean) && notice(reasons);
}

/** @param {{refusal: string}} props */
function SignIn({ refusal }) {
  useLayoutEffect(() => document.getElementById("password")?.focus(), []);
  /** @param {SubmitEvent & {currentTarget: HTMLFormElement}} event */
  const submit = (event) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    storeKey(String(form.get("password")), form.has("remember"));
    event.currentTarget.reset();
    connect();
  };
  const fields = html`
    <label>Password <input id="password" name="password" type="password" autocomplete="current-password" required /></label>
    <p class="faint">Your password is in the file created by <code>blixard user add</code>.</p>
    <label><input name="remember" type="checkbox" /> Stay signed in on this device</label>
    <button class="first">Sign in</button>`;
  return html`<form id="sign-in" class="panel" onSubmit=${submit}>
    <h1>Sign in</h1>
    <p class="bad words" role="alert">${linked(refusal)}</p>
    ${usesPassword && fields}
  </form>`;
}

function Footer() {
  const { status, visitor } = cluster;
  const [theme, setTheme] = useState(localStorage.getItem(THEME) ?? "");
  useLayoutEffect(() => {
    document.documentElement.dataset.theme = theme;
    localStorage.setItem(THEME, theme);
  }, [theme]);
  const limit = visitor.vms.length ? `, limited to ${visitor.vms.join(", ")}` : "";
  return html`<footer>
    <span id="visitor">${status && `${visitor.name} (${visitor.role}${limit}), served by ${status.cluster.answered_by}`}</span>
    ${status && html`<span class="keys">Keys: <kbd>/</kbd> to filter, or the first letter of a view</span>`}
    <label>
      Theme${" "}
      <select value=${theme} onChange=${(/** @type {{currentTarget: HTMLSelectElement}} */ event) => setTheme(event.currentTarget.value)}>
        <option value="">system</option>
        <option value="light">light</option>
        <option value="dark">dark</option>
      </select>
    </label>
    ${usesPassword && connection.refusal === null && html`<button onClick=${signOut}>Sign out</button>`}
  </footer>`;
}

function draw() {
  render(html`<${App} />`, element("app"));
}

function navigate() {
  if (location.hash.startsWith("#link=")) return location.reload();
  filter = savedFilter();
  draw();
  if (cluster.status) element("main").focus({ preventScroll: true });
  scrollTo(0, 0);
}

/** @param {KeyboardEvent} event */
function shortcut(event) {
  const source = event.target instanceof Element ? event.target : null;
  if (source?.id === "filter" && ["Escape", "Enter"].includes(event.key)) element("main").focus();
  const isTyping = source?.closest("input:not([type=checkbox]), select, dialog");
  if (isTyping || event.ctrlKey || event.altKey || event.metaKey) return;
  const target = document.querySelector(`[aria-keyshortcuts="${CSS.escape(event.key)}"]`);
  if (!(target instanceof HTMLElement)) return;
  event.preventDefault();
  target.focus();
  target.click();
}

addEventListener("hashchange", navigate);
addEventListener("keydown", shortcut);
changes.addEventListener("change", () => {
  cancelAnimationFrame(frame);
  frame = requestAnimationFrame(draw);
});
shareKey(connect);
if (firstRequest) connect();
else connection.refusal = usesPassword ? "" : "open the link that `blixard web` printed";
draw();
