// Volume jobs: their progress and their outcome.

import { useEffect, useState } from "preact/hooks";
import { actionButton } from "./actions.js";
import { cluster } from "./cluster.js";
import { badge, fault, hostLink, html, instanceLink, jobProgress, moment, withCommands } from "./components.js";
import { toneOf } from "./health.js";
import { tick, useResource } from "./resource.js";
import { Table } from "./table.js";

const ACTIVE_INTERVAL_MS = 2000;
const IDLE_INTERVAL_MS = 15_000;

/** @param {VolumeJob} job */
export const isActive = (job) => ["queued", "running"].includes(job.state);

/** Returns whether a job does more than list or plan. @param {VolumeJob} job */
const isWork = (job) => !/^(list|plan)-/.test(job.spec.operation);

/** Loads the running and recent jobs of all hosts, newest first. */
export function useJobs() {
  const announced = cluster.status?.volume_jobs.filter(isWork).map(({ id }) => id);
  const [intervalMs, setIntervalMs] = useState(IDLE_INTERVAL_MS);
  const { data, error } = useResource("volume-jobs", [announced, cluster.actionCount, tick(intervalMs)]);
  const listing = /** @type {{jobs: VolumeJob[], missing: string[]} | null} */ (data);
  const jobs = listing?.jobs.filter(isWork).reverse();
  const isBusy = jobs?.some(isActive);
  useEffect(() => setIntervalMs(isBusy ? ACTIVE_INTERVAL_MS : IDLE_INTERVAL_MS), [isBusy]);
  return { jobs, missing: listing?.missing ?? [], error: error && `Cannot load the volume jobs: ${error}` };
}

/** @param {VolumeJob} job */
function outcome(job) {
  if (!isActive(job)) {
    return html`
      <div class=${toneOf(job.state) === "bad" ? "bad words" : null}>${withCommands(job.message)}</div>
      ${job.hint && html`<div class="faint">hint: ${withCommands(job.hint)}</div>`}
      ${job.warnings.map((warning) => html`<div class="busy words">Warning: ${warning}</div>`)}`;
  }
  const subject = { label: `${job.spec.operation} on ${job.host}`, fields: { host: job.host, id: job.id } };
  return html`<div>${jobProgress(job)}</div>${actionButton("cancel-job", [subject])}`;
}

/** @type {Column<VolumeJob>[]} */
const COLUMNS = [
  { title: "Operation", value: (job) => job.spec.operation },
  {
    title: "State",
    value: (job) => job.state,
    cell: (job) => badge(isActive(job) ? "busy" : toneOf(job.state), job.state),
  },
  { title: "VM", value: (job) => job.spec.instance, cell: ({ spec }) => spec.instance && instanceLink(spec.instance) },
  { title: "Host", value: (job) => job.host, cell: (job) => hostLink(job.host) },
  { title: "Started", value: (job) => job.started_at, cell: (job) => moment(job.started_at) },
  { title: "Progress or outcome", wraps: true, value: (job) => job.message, cell: outcome },
];

/** @param {VolumeJob[]} jobs */
export const jobTable = (jobs) =>
  html`<${Table} name="Volume jobs" rows=${jobs} columns=${COLUMNS} keyOf=${(/** @type {VolumeJob} */ job) => job.id} />`;

/** @param {ViewProps} props */
export function Jobs({ matches }) {
  const { jobs, missing, error } = useJobs();
  const shown = jobs?.filter(({ spec, state, host }) => matches(spec.operation, spec.instance, state, host));
  return html`
    <div class="row"><h1>Volume jobs</h1><span class="faint">Running and recent backups, snapshots and restores</span></div>
    ${fault(error)}
    ${fault(missing.length ? `The jobs of unreachable hosts are missing: ${missing.join(", ")}.` : "")}
    ${shown && html`<div class="panel">${jobTable(shown)}</div>`}`;
}
