// The table of events.

import { cluster } from "./cluster.js";
import { badge, eventSentence, html, linked, moment } from "./components.js";
import { toneOf } from "./health.js";
import { Table } from "./table.js";

/** @type {Column<ClusterEvent>[]} */
const COLUMNS = [
  { title: "Time", value: (event) => event.number, cell: (event) => moment(event.at) },
  { title: "Kind", value: (event) => event.kind, cell: (event) => badge(toneOf(event.kind), event.kind) },
  { title: "Event", wraps: true, value: (event) => event.sentence, cell: eventSentence },
  { title: "Details", wraps: true, value: (event) => event.details },
];

/** @param {ViewProps} props */
export function Events({ matches }) {
  const rows = cluster.events.filter(({ kind, sentence = "", details = "" }) => matches(kind, sentence, details));
  /** @param {ClusterEvent} event */
  const keyOf = (event) => String(event.number);
  return html`
    <div class="row">
      <h1>Events</h1>
      <span class="faint">${linked("Latest events. Run `blixard events` to list all.")}</span>
    </div>
    <div class="panel"><${Table} name="Events" rows=${rows.reverse()} columns=${COLUMNS} keyOf=${keyOf} /></div>`;
}
