// The snapshots and backups of an instance in one list, and the jobs that work on them.

import { useState } from "preact/hooks";
import { actionButton } from "./actions.js";
import { cluster } from "./cluster.js";
import { badge, fault, html, moment, Panel } from "./components.js";
import { bytes } from "./format.js";
import { isActive, jobTable, useJobs } from "./jobs.js";
import { useResource } from "./resource.js";
import { Table } from "./table.js";

const MAX_JOBS = 5;
/** The snapshots and the backup targets. Each loads by itself, so that a slow repository delays no other. */
const TARGETS = ["", "directory", "restic"];

/** @typedef {RestorePoint & {instance: string, target: string}} Point */

/** @param {Point} point */
const totalBytes = (point) => point.volumes.reduce((sum, volume) => sum + volume.bytes, 0);

/** @param {Point} point */
const remarks = ({ damage, unverified, unreachable, other_cluster, host }) => [
  damage && html`<div class="wraps">${badge("bad", "damaged")} ${damage}</div>`,
  unverified && html`<div>${badge("busy", "unverified")}</div>`,
  unreachable && html`<div>${badge("bad", `${host} is unreachable`)}</div>`,
  other_cluster && html`<div>${badge("busy", "from another cluster")}</div>`,
];

/** @param {Point} point */
function buttons({ instance, target, name, unreachable }) {
  const fields = { instance, target, name };
  const noun = `${target ? "backup" : "snapshot"} ${name}`;
  const subjects = unreachable ? [] : [{ label: noun, fields }];
  const restored = unreachable ? [] : [{ label: `${instance} from ${noun}`, fields }];
  return html`<div class="buttons">
    ${actionButton(target ? "verify" : "delete-snapshot", subjects)}${actionButton("restore", restored)}
  </div>`;
}

/** @type {Column<Point>[]} */
const COLUMNS = [
  { title: "Name", value: (point) => point.name, cell: (point) => [point.name, remarks(point)] },
  { title: "Kind", value: (point) => (point.target ? `backup (${point.target})` : "snapshot") },
  {
    title: "Created",
    value: (point) => point.created_at,
    cell: (point) => point.created_at > 0 && moment(point.created_at),
  },
  {
    title: "Size",
    numeric: true,
    value: totalBytes,
    cell: (point) => point.volumes.length > 0 && bytes(totalBytes(point)),
  },
  { title: "Actions", cell: buttons },
];

/** Returns whether a target has failed, or a reachable host has not answered. @param {RestorePointListing[]} listings */
const isPartial = (listings) =>
  listings.some(
    ({ error, points }) =>
      error || points.some(({ unreachable, host }) => unreachable && cluster.hosts.get(host)?.alive),
  );

/** @param {{instance: string}} props */
export function RestorePoints({ instance }) {
  const { jobs, warning: jobsWarning } = useJobs();
  const own = jobs?.filter(({ spec }) => spec.instance === instance) ?? [];
  // A listing may read a remote repository, so it is repeated only after a job has finished, or on request.
  const finished = own.filter((job) => !isActive(job)).map(({ id }) => id);
  const [refreshes, setRefreshes] = useState(0);
  const shown = cluster.instances.get(instance);
  const options = {
    hosts: [shown?.volumes_host || shown?.node || ""],
    triggers: [finished, refreshes],
    isPartial,
    waits: !jobs && !jobsWarning,
  };
  const answers = TARGETS.map((target) => {
    const { data, error } = useResource(`instances/${instance}/restore-points?target=${target}`, options);
    return { error, listings: /** @type {RestorePointListing[] | null} */ (data) };
  });
  const listings = answers.flatMap(({ listings }) => listings ?? []);
  const points = listings
    .flatMap(({ target, points }) => points.map((point) => ({ ...point, instance, target })))
    .sort((one, other) => other.created_at - one.created_at);
  const errors = [...new Set(answers.map(({ error }) => error).filter(Boolean))];
  const isLoading = answers.some(({ listings, error }) => !listings && !error);
  // An empty table says that there are none.
  const hasTable = points.length > 0 || answers.every(({ listings }) => listings);
  const backupButtons = listings.map(
    ({ target }) =>
      target &&
      actionButton(
        "backup",
        [{ label: `${instance} to ${target}`, fields: { instance, target } }],
        `Back up to ${target}`,
      ),
  );
  const tools = html`
    ${actionButton("snapshot", [{ label: `of ${instance}`, fields: { instance } }])}${backupButtons}
    <button onClick=${() => setRefreshes(refreshes + 1)}>Refresh</button>`;
  /** @param {Point} point */
  const keyOf = ({ target, host, name }) => `${target}/${host}/${name}`;
  const warnings = listings.flatMap(({ target, warnings, error }) =>
    [error, ...warnings].filter(Boolean).map((text) => `${target ? `Backups (${target})` : "Snapshots"}: ${text}`),
  );
  return html`<${Panel} title="Snapshots and backups" tools=${tools}>
    ${errors.map((error) => fault(`Cannot list the snapshots and backups: ${error}`))}
    ${warnings.map(fault)}
    ${hasTable && html`<${Table} name="Restore points" rows=${points} columns=${COLUMNS} keyOf=${keyOf} />`}
    ${isLoading && html`<p class="faint">Loading…</p>`}
    ${(own.length > 0 || jobsWarning) && html`<h3>Latest jobs</h3>`}
    ${fault(jobsWarning)}
    ${own.length > 0 && jobTable(own.filter((job, place) => place < MAX_JOBS || isActive(job)))}
  <//>`;
}
