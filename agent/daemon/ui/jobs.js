// Volume jobs: their progress and their outcome.

import { useRef } from "preact/hooks";
import { actionButton } from "./actions.js";
import { cluster } from "./cluster.js";
import {
  badge,
  eventList,
  fault,
  hostLink,
  html,
  instanceLink,
  jobProgress,
  moment,
  Panel,
  withCommands,
} from "./components.js";
import { toneOf } from "./health.js";
import { lacksReachableHost, missingFrom, useResource } from "./resource.js";
import { Table } from "./table.js";

const ACTIVE_INTERVAL_MS = 2000;
const IDLE_INTERVAL_MS = 15_000;
const MAX_FAILURES = 20;

/** @param {VolumeJob} job */
export const isActive = (job) => ["queued", "running"].includes(job.state);

/** Returns whether a job does more than list or plan. @param {VolumeJob} job */
const isWork = (job) => !/^(list|plan)-/.test(job.spec.operation);

/** Loads the running and recent jobs of all hosts, newest first. `warning` says why they are missing or incomplete. */
export function useJobs() {
  const announced = cluster.status?.volume_jobs.filter(isWork).map(({ id }) => id);
  // A short job is never announced, but its end is an event.
  const ended = cluster.events.findLast((event) => event.job_outcome)?.number;
  const isBusy = useRef(false);
  const { data, error } = useResource("volume-jobs", {
    triggers: [announced, ended, cluster.actionCount],
    intervalMs: isBusy.current ? ACTIVE_INTERVAL_MS : IDLE_INTERVAL_MS,
    isPartial: lacksReachableHost,
  });
  const listing = /** @type {JobListing | null} */ (data);
  const jobs = listing?.jobs.filter(isWork).reverse();
  isBusy.current = Boolean(jobs?.some(isActive));
  const warning = error ? `Cannot load the volume jobs: ${error}` : missingFrom("The list of jobs", listing?.missing);
  return { jobs, warning };
}

/** Lists the failed jobs among these events. They outlast the jobs, which a reboot deletes. @param {ClusterEvent[]} events */
function failures(events) {
  const failed = events.filter((event) => toneOf(event.job_outcome) === "bad");
  return failed.length > 0 && html`<${Panel} title="Recent failures">${eventList(failed.slice(-MAX_FAILURES))}<//>`;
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
  const { jobs, warning } = useJobs();
  const shown = jobs?.filter(({ spec, state, host, message, hint, warnings }) =>
    matches(spec.operation, spec.instance, state, host, message, hint, ...warnings),
  );
  return html`
    <div class="row">
      <h1>Volume jobs</h1>
      <span class="faint">Running and recent backups, snapshots and restores, since each host's last boot</span>
    </div>
    ${fault(warning)}
    ${shown && html`<div class="panel">${jobTable(shown)}</div>`}
    ${failures(cluster.events.filter(({ sentence, details }) => matches(sentence, details)))}`;
}
