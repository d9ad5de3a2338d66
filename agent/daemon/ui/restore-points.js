// The releases, snapshots and backups of an instance on one timeline, and the jobs that work on them.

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
const MAX_SHOWN_CHANGES = 3;
/** The kinds of automatic snapshots, by their triggers. @type {Record<string, string>} */
const SNAPSHOT_KINDS = { schedule: "hourly", update: "before the update" };

/** @typedef {RestorePoint & {instance: string, target: string}} Point */
/**
 * A row of the timeline: a point with the release that wrote its data, or else the deployment of a release.
 * @typedef {{at: number, origin: Release | null, changes: string[], point?: Point}} Entry
 */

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
function buttons({ instance, target, name, unreachable, release }) {
  const fields = { instance, target, name };
  const noun = `${target ? "backup" : "snapshot"} ${name}`;
  const subjects = unreachable ? [] : [{ label: noun, fields }];
  const restored = unreachable ? [] : [{ label: `${instance} from ${noun}`, fields }];
  const vm = cluster.instances.get(instance)?.vm;
  return html`<div class="buttons">
    ${actionButton(target ? "verify" : "delete-snapshot", subjects)}${actionButton("restore", restored)}
    ${release?.spec && actionButton("return-to", [{ label: `${vm} to ${noun}`, fields }])}
  </div>`;
}

/** @param {Entry} entry */
function kind({ point }) {
  if (!point) return "release";
  return point.target ? `backup (${point.target})` : (SNAPSHOT_KINDS[point.trigger] ?? "snapshot");
}

/** @param {Entry} entry */
function revision({ origin, point }) {
  const person = !point && origin?.person ? `by ${origin.person}` : "";
  return [origin?.short_revision, person].filter(Boolean).join(" ");
}

/** Names a point, or says what a release has changed. @param {Entry} entry */
function subject({ point, changes }) {
  if (point) return [point.name, remarks(point)];
  const rest = changes.length - MAX_SHOWN_CHANGES;
  const shown = changes.slice(0, MAX_SHOWN_CHANGES).join(", ") + (rest > 0 ? ` and ${rest} more` : "");
  return html`<div class="wraps" title=${changes.join("\n")}>${shown || "deployed"}</div>`;
}

/** @type {Column<Entry>[]} */
const COLUMNS = [
  { title: "Name", value: ({ point, changes }) => point?.name ?? changes.join(", "), cell: subject },
  { title: "Kind", value: kind },
  { title: "Created", value: ({ at }) => at, cell: ({ at }) => at > 0 && moment(at) },
  { title: "Release", value: revision },
  {
    title: "Size",
    numeric: true,
    value: ({ point }) => (point ? totalBytes(point) : 0),
    cell: ({ point }) => point && point.volumes.length > 0 && bytes(totalBytes(point)),
  },
  { title: "Actions", cell: ({ point }) => point && buttons(point) },
];

/**
 * Returns the entries of all listings, the latest first.
 * @param {string} instance
 * @param {RestorePointListing[]} listings
 */
function timeline(instance, listings) {
  /** @type {Entry[]} */
  const entries = [];
  for (const { target, points, releases } of listings) {
    for (const point of points) {
      const origin = point.release?.origin ?? null;
      entries.push({ at: point.created_at, origin, changes: [], point: { ...point, instance, target } });
    }
    for (const { origin, changes } of releases) entries.push({ at: origin?.at ?? 0, origin, changes });
  }
  return entries.sort((one, other) => other.at - one.at);
}

/** @param {Entry} entry */
const keyOf = ({ point, at }) => (point ? `${point.target}/${point.host}/${point.name}` : String(at));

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
  const entries = timeline(instance, listings);
  const errors = [...new Set(answers.map(({ error }) => error).filter(Boolean))];
  const isLoading = answers.some(({ listings, error }) => !listings && !error);
  // An empty table says that there are none.
  const hasTable = entries.length > 0 || answers.every(({ listings }) => listings);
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
  const warnings = listings.flatMap(({ target, warnings, error }) =>
    [error, ...warnings].filter(Boolean).map((text) => `${target ? `Backups (${target})` : "Snapshots"}: ${text}`),
  );
  return html`<${Panel} title="Snapshots and backups" tools=${tools}>
    ${errors.map((error) => fault(`Cannot list the snapshots and backups: ${error}`))}
    ${warnings.map(fault)}
    ${hasTable && html`<${Table} name="Restore points" rows=${entries} columns=${COLUMNS} keyOf=${keyOf} />`}
    ${isLoading && html`<p class="faint">Loading…</p>`}
    ${(own.length > 0 || jobsWarning) && html`<h3>Latest jobs</h3>`}
    ${fault(jobsWarning)}
    ${own.length > 0 && jobTable(own.filter((job, place) => place < MAX_JOBS || isActive(job)))}
  <//>`;
}
