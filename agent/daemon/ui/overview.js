// The overview: problems, operations in progress, the hosts with their VMs, and the latest events.

import { rolloutButtons } from "./actions.js";
import { cluster } from "./cluster.js";
import {
  badge,
  bar,
  eventList,
  hostLink,
  html,
  instanceLink,
  jobProgress,
  Lazy,
  lines,
  linked,
  liveMigration,
  Panel,
  standbyCopy,
  withCommands,
} from "./components.js";
import { count } from "./format.js";
import { condition, isUnhealthy, stateOf, unhealthyFirst } from "./health.js";
import { chips, HostMap } from "./map.js";

const FEW = 5;
const EVENTS = 12;

/** @type {Record<string, string>} */
const ROLLOUTS = {
  waiting: "has an update waiting for an operator",
  "on-restart": "will be updated at its next start",
  going: "is being updated",
  halted: "has a halted update",
  returning: "is being rolled back",
  returned: "was rolled back",
};

const loadBusiest = async () => (await import("./busiest.js")).Busiest;

/** @param {ViewProps} props */
export function Overview({ matches }) {
  const { status } = cluster;
  if (!status) return null;
  const hosts = [...cluster.hosts.values()];
  const instances = [...cluster.instances.values()];
  const placed = Map.groupBy(unhealthyFirst(instances), (instance) => instance.node);
  /** @param {Instance} instance */
  const isWanted = (instance) => matches(instance.name, instance.state, stateOf(instance));
  const shown = hosts.filter(
    (host) => matches(host.name, condition(host).word) || placed.get(host.name)?.some(isWanted),
  );
  const unplaced = placed.get("")?.filter(isWanted) ?? [];
  const summary = [
    `${instances.filter((instance) => stateOf(instance) === "running").length} of ${count(instances.length, "VM")} running`,
    `${hosts.filter((host) => host.alive).length} of ${count(hosts.length, "host")} reachable`,
    status.cluster.quorum ? `leader: ${status.cluster.leader}` : "no leader",
  ];
  const events = cluster.events.filter(({ kind, sentence = "", details = "" }) => matches(kind, sentence, details));
  return html`
    <div class="row"><h1>Overview</h1><span class="faint">${summary.join(" · ")}</span></div>
    <div class="columns">
      <div class="stack">
        ${highlights(status)}
        <${HostMap} hosts=${shown} placed=${placed} />
        ${unplaced.length > 0 && html`<${Panel} title="Not placed">${chips(unplaced)}<//>`}
        ${services((vm) => matches(vm))}
        ${Object.keys(cluster.usage.instances).length > 0 && html`<${Lazy} load=${loadBusiest} />`}
        ${instances.length > 0 && status.cluster.quorum && status.losses && survival(status.losses)}
      </div>
      <${Panel} title="Events">${eventList(events.slice(-EVENTS))}<//>
    </div>`;
}

/** Lists all problems and operations in progress; the overview shows only the first few. @param {ViewProps} props */
export function Problems({ matches }) {
  const { status } = cluster;
  if (!status) return null;
  const shown = status.problem_groups.filter(({ cause, effects }) =>
    [cause, ...effects].some(({ code, severity, subject, message }) =>
      matches(code, severity, subject?.name ?? "", message),
    ),
  );
  const unsent = status.problem_count - status.problem_details.filter(isError).length;
  const work = progress(status);
  return html`
    <h1>Problems and progress</h1>
    <${Panel} title="Problems">
      ${shown.length ? lines(shown.map((group) => problemRow(group))) : "No problems."}
      ${unsent > 0 && linked(`${unsent} more; run \`blixard status\` to list all`)}
    <//>
    ${work.length > 0 && html`<${Panel} title="In progress" tone="busy">${lines(work)}<//>`}`;
}

/** Returns the problems of a host, a VM or an instance. @param {string} kind @param {string} name */
export const problemsAbout = (kind, name) =>
  cluster.status?.problem_details.filter(({ subject }) => subject?.kind === kind && subject.name === name) ?? [];

/** @param {string} kind @param {string} name */
export const problemsOf = (kind, name) => problemPanel(problemsAbout(kind, name));

/** Renders these problems, if there are any. @param {Problem[]} own */
export function problemPanel(own) {
  if (!own.length) return null;
  const rows = own.map((cause) => problemRow({ cause, effects: [] }));
  return html`<${Panel} title="Problems" tone=${own.some(isError) ? "bad" : ""}>${lines(rows)}<//>`;
}

/** Renders the addresses and the ready replicas of some VMs' services. @param {(vm: string) => boolean} isShown */
export function services(isShown) {
  const rows = (cluster.status?.services ?? [])
    .filter(({ vm }) => isShown(vm))
    .map(({ vm, endpoints, readiness }) => html`<b>${vm}</b>: ${linked(readiness)}<div>${endpoints.join(", ")}</div>`);
  return rows.length > 0 && html`<${Panel} title="Services">${lines(rows)}<//>`;
}

/** Renders the first few problems and operations in progress. @param {Status} status */
function highlights(status) {
  /** @param {string} title @param {string} tone @param {Children[]} items @param {number} total */
  const list = (title, tone, items, total) =>
    total > 0 &&
    html`<${Panel} title=${title} tone=${tone}>
      ${lines(items.slice(0, FEW))}${total > FEW && html`<a href="#/problems">${total - FEW} more</a>`}
    <//>`;
  const errors = status.problem_groups.filter(({ cause }) => isError(cause));
  const notices = status.problem_groups.filter(({ cause }) => !isError(cause));
  /** @param {ProblemGroup[]} all */
  const rows = (all) => all.slice(0, FEW).map((group) => problemRow(group, FEW));
  const work = progress(status);
  return [
    list("Problems", "bad", rows(errors), causeCount(status)),
    list("Notices", "", rows(notices), notices.length),
    list("In progress", "busy", work, work.length),
  ];
}

/** Says whether the loss of any one host is survived. @param {string[]} losses */
const survival = (losses) => html`<${Panel} title="Fault tolerance">
  ${losses.length ? lines(losses.slice(0, FEW).map(linked)) : "The loss of any one host is survived."}
  ${losses.length > FEW && "Open a host to see the effect of its loss."}
<//>`;

/** @param {Problem} problem */
export const isError = (problem) => problem.severity !== "notice";

/** Counts the errors that are not shown as effects of another. @param {Status} status */
export function causeCount(status) {
  const effects = status.problem_groups.flatMap((group) => group.effects);
  return status.problem_count - effects.filter(isError).length;
}

/** Renders a problem, up to `limit` of its effects, and then its hint. @param {ProblemGroup} group */
function problemRow({ cause, effects }, limit = Infinity) {
  // A suspension has the time at which its VMs are killed, so the limit must not hide it.
  const { urgent = [], other = [] } = Object.groupBy(effects, ({ code }) =>
    code === "instances-suspended" ? "urgent" : "other",
  );
  const rows = [...urgent, ...other]
    .slice(0, limit)
    .map((effect) => html`${describe(effect, "effect")}${hintOf(effect)}`);
  if (effects.length > limit) rows.push(html`<a href="#/problems">${effects.length - limit} more</a>`);
  return html`
    ${describe(cause, badge(isError(cause) ? "bad" : "busy", cause.severity))}
    ${rows.length > 0 && html`<div class="effects">${lines(rows)}</div>`}
    ${hintOf(cause)}`;
}

/** @param {Problem} problem @param {Children} label */
function describe({ code, subject, message }, label) {
  const name = subject?.name ?? "";
  const link =
    subject?.kind === "host"
      ? hostLink(name)
      : ["instance", "vm"].includes(subject?.kind ?? "")
        ? instanceLink(name)
        : name;
  return html`<div>${label} <code>${code}</code> ${link}</div><div>${withCommands(message)}</div>`;
}

/** @param {Problem} problem */
const hintOf = ({ hint }) => hint && html`<div class="faint">hint: ${withCommands(hint)}</div>`;

/** @param {string} reason */
const why = (reason) => reason && html`<div class="faint">${linked(reason)}</div>`;

/** A rollback that has finished stays in the status, so that its update can be retried. @param {Status["rollouts"][number]} rollout */
export const isUnfinished = (rollout) => rollout.state !== "returned";

/** Renders the state of an unfinished rollout, and the reason for it. @param {Status["rollouts"][number]} rollout */
export const rolloutProgress = ({ vm, state, ready, replicas, reason }) => html`
  <b>${instanceLink(vm)}</b> ${ROLLOUTS[state] ?? state}: ${ready} of ${count(replicas, "replica")} ready
  ${bar(ready / (replicas || 1))}${why(reason)}`;

/** Renders one item for each rollout, rolling reboot, drain, volume job and volume copy. @param {Status} status */
function progress({ rollouts, reboots, volume_jobs = [] }) {
  /** @param {Instance[]} instances */
  const states = (instances) =>
    instances.slice(0, 3).map((instance) => {
      const state = stateOf(instance).replace("crash loop", "in a crash loop");
      return why(`${instance.name} is ${state}${instance.reason && `: ${instance.reason}`}`);
    });
  const all = [...cluster.instances.values()];
  const unhealthy = all.filter(isUnhealthy);
  const reboot =
    reboots &&
    html`${reboots.halted ? "Rolling reboot halted: " : "Rolling reboot: "}
      ${reboots.now && html`${hostLink(reboots.now)} in progress, `}
      ${reboots.left.length} remaining${why(reboots.reason)}`;
  const drains = [...cluster.hosts.values()]
    .filter((host) => host.held && (host.leaving || ["draining", "rebooting"].includes(host.availability)))
    .map(
      (host) => html`${hostLink(host.name)} is being drained: ${host.held} remaining
        ${states(all.filter((instance) => instance.node === host.name))}`,
    );
  const updates = rollouts.filter(isUnfinished).map(
    (rollout) => html`
      ${rolloutProgress(rollout)}${states(unhealthy.filter((instance) => instance.vm === rollout.vm))}
      <div class="row">${rolloutButtons(all.find((instance) => instance.vm === rollout.vm))}</div>`,
  );
  const jobs = volume_jobs.map((job) => {
    const subject = job.spec.instance ? instanceLink(job.spec.instance) : "restic";
    return html`${subject} ${job.spec.operation} on ${hostLink(job.host)}: ${jobProgress(job)}`;
  });
  const copies = all.map(
    ({ name, standby }) =>
      (standby?.progress || standby?.purpose === "move") && html`${instanceLink(name)} ${standbyCopy(standby)}`,
  );
  const migrations = all.map(
    ({ name, migration }) => migration && html`${instanceLink(name)} ${liveMigration(migration)}`,
  );
  return [reboot, ...drains, ...updates, ...jobs, ...copies, ...migrations].filter(Boolean);
}
