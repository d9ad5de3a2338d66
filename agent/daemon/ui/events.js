// The table of events.

import { cluster } from "./cluster.js";
import { badge, eventSentence, html, linked, moment } from "./components.js";
import { toneOf } from "./health.js";
import { Table } from "./table.js";

/** @param {ClusterEvent} event */
const kindOf = (event) => event.job_outcome || event.kind;

/** @type {Column<ClusterEvent>[]} */
const COLUMNS = [
  { title: "Time", value: (event) => event.number, cell: (event) => moment(event.at) },
  { title: "Kind", value: kindOf, cell: (event) => badge(toneOf(kindOf(event)), kindOf(event)) },
  { title: "Event", wraps: true, value: (event) => event.sentence, cell: eventSentence },
  { title: "Details", wraps: true, value: (event) => event.details },
];

/** @param {ViewProps} props */
export function Events({ matches }) {
  const rows = cluster.events.filter((event) => matches(kindOf(event), event.sentence, event.details));
  /** @param {ClusterEvent} event */
  const keyOf = (event) => String(event.number);
  return html`
    <div class="row">
      <h1>Events</h1>
      <span class="faint">${linked("Latest events. Run `blixard events` to list all.")}</span>
    </div>
    <div class="panel"><${Table} name="Events" rows=${rows.reverse()} columns=${COLUMNS} keyOf=${keyOf} /></div>`;
}
