// The instance view: its state and the reason for it, its problems, its log, usage, restore points, consoles and history.

import { useLayoutEffect } from "preact/hooks";
import { actionButton, instanceSubject, rolloutButtons, rolloutOf, vmSubject } from "./actions.js";
import { addressesOf, cluster, mayCall, networksOf } from "./cluster.js";
import {
  badge,
  eventList,
  facts,
  fault,
  hostLink,
  html,
  Lazy,
  lines,
  linked,
  liveMigration,
  moment,
  Panel,
  since,
  standbyCopy,
} from "./components.js";
import { Console } from "./console.js";
import { bytes, count, duration, MIB, size } from "./format.js";
import { hasCrashed, instanceTone, stateOf } from "./health.js";
import { InstanceTable } from "./instances.js";
import { Log } from "./log.js";
import { isError, isUnfinished, problemPanel, problemsAbout, rolloutProgress, services } from "./overview.js";
import { recovery } from "./recovery.js";
import { useDetails } from "./resource.js";

/** Maximum number of reasons listed, and of hosts named per reason. */
const MAX_NAMED = 8;

/** @type {Record<string, string>} */
const HEALTH = {
  running: "running, no failing checks",
  "crash loop": "its guest keeps exiting",
  starting: "not ready yet",
  unready: "running, but its readiness check fails",
  suspended: "suspended, because the host has no lease",
  unknown: "unknown, because the host is unreachable",
};

const loadDisplay = async () => (await import("./display.js")).Display;
const loadGraphs = async () => (await import("./graphs.js")).Graphs;
const loadRestorePoints = async () => (await import("./restore-points.js")).RestorePoints;

/** Shows an instance, or the replicas of a VM. An instance wins if both have this name. @param {ViewProps} props */
export function InstanceView({ name }) {
  const replicas = cluster.instances.has(name) ? [] : [...cluster.instances.values()].filter(({ vm }) => vm === name);
  const only = replicas.length === 1 ? replicas[0].name : "";
  useLayoutEffect(() => void (only && location.replace(`#/vms/${only}`)), [only]);
  if (!replicas.length) return html`<${OneInstance} name=${name} />`;
  return html`
    <div class="row"><h1>${name}</h1><div class="row last">${rolloutButtons(replicas[0])}</div></div>
    ${problemPanel(problemsOfAll(replicas))}
    ${update(name)}
    <${InstanceTable} instances=${replicas} />
    ${services((vm) => vm === name)}`;
}

/** Returns the problems of some replicas and of their VM. @param {Instance[]} replicas */
const problemsOfAll = (replicas) => [
  ...problemsAbout("vm", replicas[0].vm),
  ...replicas.flatMap(({ name }) => problemsAbout("instance", name)),
];

/** Renders the unfinished update of a VM. @param {string} vm */
function update(vm) {
  const rollout = rolloutOf(vm);
  if (!rollout || !isUnfinished(rollout)) return null;
  const tone = rollout.state === "halted" ? "bad" : "busy";
  return html`<${Panel} title="Update" tone=${tone}><div>${rolloutProgress(rollout)}</div><//>`;
}

/** @param {{name: string}} props */
function OneInstance({ name }) {
  const shown = cluster.instances.get(name);
  const { data, error } = useDetails("instances", name);
  const details = /** @type {InstanceDetails | null} */ (data);
  const events = details?.history ?? [];
  const hosts = [...events.map((event) => event.node), shown?.node ?? ""];
  const limits = shown && { bandwidth: shown.disk_bandwidth_mib * MIB, iops: shown.disk_iops };
  const hasVolumes = shown && (shown.disk_mib > 0 || Boolean(shown.volumes_host));
  return html`
    <div class="row"><h1>${name}</h1>${shown && summary(shown)}</div>
    ${shown ? reason(shown, details) : html`<p>Instance not found.</p>`}
    ${shown && problemPanel(problemsOfAll([shown]))}
    ${shown && update(shown.vm)}
    ${shown && recovery(cluster.hosts.get(shown.node))}
    <div class="columns">
      <div class="stack">
        ${mayCall("Logs") && html`<${Log} path="instances/${name}/log" host=${shown?.node ?? ""} earlier=${hosts} />`}
        ${shown?.has_display && mayCall("AttachDisplay") && html`<${Lazy} key="display" load=${loadDisplay} instance=${name} />`}
        ${shown && mayCall("Attach") && html`<${Console} instance=${name} />`}
        ${hasVolumes && mayCall("StartVolumeJob") && html`<${Lazy} key="points" load=${loadRestorePoints} instance=${name} />`}
        ${
          shown &&
          mayCall("ReadUsage") &&
          html`<${Lazy} key="graphs" load=${loadGraphs} path="instances/${name}/usage"
          events=${events} hosts=${hosts} limits=${limits} />`
        }
      </div>
      <div class="stack">
        ${shown && about(shown, details)}
        ${services((vm) => vm === shown?.vm)}
        ${details?.firewall && firewall(details.firewall)}
        ${fault(error)}
        ${details && html`<${Panel} title="History">${eventList(events)}<//>`}
      </div>
    </div>`;
}

/** Renders the state and host of an instance, and the buttons for it and its VM. @param {Instance} shown */
function summary(shown) {
  const { name, vm, node, state, volumes_host } = shown;
  const subjects = [instanceSubject(name)];
  const isMoving = Boolean(shown.migration) || shown.standby?.purpose === "move";
  return html`
    ${badge(instanceTone(shown), stateOf(shown))}
    ${node && html`<span>on ${hostLink(node)}${shown.since > 0 && `, for ${since(shown.since)}`}</span>`}
    <div class="row last">
      ${shown.is_paused_by_user && actionButton("resume", subjects)}
      ${["running", "unready"].includes(state) && actionButton("pause", subjects)}
      ${node && actionButton("restart", subjects)}
      ${(node || volumes_host) && actionButton(isMoving ? "cancel-move" : "move", subjects)}
      ${rolloutButtons(shown)}
      ${["stopped", "failed"].includes(state) && actionButton("start", [vmSubject(vm)])}
      ${(node || state !== "stopped") && actionButton("stop", [vmSubject(vm)])}
      ${node && state !== "unknown" && actionButton("force-off", [vmSubject(vm)])}
    </div>`;
}

/** @param {Instance} shown @param {InstanceDetails | null} details */
function reason(shown, details) {
  if (!shown.reason) return null;
  // No host is eligible for volumes that are on a dead one, and only the reason has the next step.
  const isStranded = cluster.hosts.get(shown.volumes_host)?.lease === "dead";
  const text = (shown.state === "pending" && !isStranded && obstacles(details)) || html`<p>${linked(shown.reason)}</p>`;
  return html`<${Panel} title="Reason" tone=${instanceTone(shown)}>${text}<//>`;
}

/**
 * Groups the hosts by why they are ineligible. Returns null if any host is eligible.
 * @param {InstanceDetails | null} details
 */
function obstacles(details) {
  const hosts = Map.groupBy(details?.explained?.verdicts ?? [], (verdict) => verdict.obstacle);
  if (!hosts.size || hosts.has("")) return null;
  const reasons = [...hosts]
    .sort(([, one], [, other]) => other.length - one.length)
    .map(([obstacle, all]) => {
      const more = all.length > MAX_NAMED ? ` and ${all.length - MAX_NAMED} more` : "";
      const names = all.map(({ node }) => node).sort();
      return `${names.slice(0, MAX_NAMED).join(", ")}${more}: ${obstacle}`;
    });
  const rest = reasons.length > MAX_NAMED ? ["Run `blixard explain` to see the other hosts."] : [];
  return lines(["No eligible host.", ...reasons.slice(0, MAX_NAMED), ...rest].map(linked));
}

/** @param {Instance} shown @param {InstanceDetails | null} details */
function about(shown, details) {
  const { memory_bytes: memory, processor_ns: processor } = details?.uses ?? {};
  const limits = [
    shown.disk_bandwidth_mib && `${shown.disk_bandwidth_mib} MiB/s`,
    shown.disk_iops && `${shown.disk_iops} IOPS`,
  ];
  // Only a leader fails anything over.
  const hasQuorum = cluster.status?.cluster.quorum;
  const all = facts({
    Health: health(shown),
    Restarts: shown.restarts,
    Addresses: addressesOf(shown).join(", "),
    Networks: networksOf(shown),
    CPU: count(shown.vcpus, "vCPU") + (processor ? `, ${duration(processor / 1e6)} of CPU time` : ""),
    Memory: (memory ? `${bytes(memory)} used of ` : "") + size(shown.memory_mib),
    Volumes: shown.disk_mib > 0 && [size(shown.disk_mib), shown.volumes_host && [" on ", hostLink(shown.volumes_host)]],
    "Disk limits": limits.filter(Boolean).join(", "),
    Standby: shown.standby && standbyCopy(shown.standby),
    "Previous standby": shown.previous_standby && standbyCopy(shown.previous_standby),
    Failover: hasQuorum ? details?.explained && failover(details.explained.failover) : "none without a quorum",
    "Floating addresses": hasQuorum && details?.explained?.floating?.join("; "),
    "Placement rules": details?.explained?.rules,
    Migration: shown.migration ? liveMigration(shown.migration) : details?.explained?.migration,
    "Last migration": shown.last_migration && lastMigration(shown.last_migration),
    Readiness: details?.explained?.readiness,
    Rehearsal: details?.explained?.rehearsal,
    ...releases(details),
    Runner: details?.explained?.instance.runner,
  });
  return html`<${Panel} title="Details">${all}<//>`;
}

/** @param {Instance} shown */
function health(shown) {
  if (hasCrashed(shown)) return "exited, restarting";
  const state = stateOf(shown);
  if (state !== "running") return HEALTH[state];
  const problems = problemsOfAll([shown]);
  if (!problems.length) return HEALTH.running;
  return `running, with ${count(problems.length, problems.some(isError) ? "problem" : "notice")}`;
}

/**
 * Returns the facts about the declared release, and about the running one if that is another.
 * @param {InstanceDetails | null} details
 * @returns {Record<string, Children>}
 */
function releases(details) {
  const known = details?.explained?.releases;
  if (!known) return {};
  const [other] = known.running;
  if (!other) return { Release: release(known.declared) };
  return { "Declared release": release(known.declared), "Running release": release(other.release) };
}

/** @param {Release | null} known */
function release(known) {
  if (!known) return "not recorded";
  const { revision, short_revision, person, at } = known;
  const name = short_revision ? html`<code title=${revision}>${short_revision}</code>` : "unknown";
  return html`revision ${name}${person && `, by ${person}`}, ${moment(at)}`;
}

/** Shows the mode, and its explanation on request. @param {string} explained */
function failover(explained) {
  const end = explained.indexOf(": ");
  if (end < 0) return linked(explained);
  return html`<details><summary>${explained.slice(0, end)}</summary>${linked(explained.slice(end + 2))}</details>`;
}

/** Renders the rules of the VM, with the counters of all replicas. @param {Firewall} firewall */
function firewall({ rules, warnings }) {
  const rows = rules.map(
    ({ direction, rule, description, packets }) =>
      html`<b>${direction} ${rule}</b>: ${description} <span class="faint">(${count(packets, "packet")})</span>`,
  );
  const tone = warnings.length > 0 ? "bad" : "";
  return rows.length > 0 && html`<${Panel} title="Firewall" tone=${tone}>${lines([...warnings, ...rows])}<//>`;
}

/** @param {LastMigration} last */
function lastMigration({ error, pause_ms, total_ms }) {
  if (error) return linked(`failed: ${error}`);
  return `took ${(total_ms / 1000).toFixed(1)} s` + (pause_ms === null ? "" : `, with a pause of ${pause_ms} ms`);
}
