// A sortable table, and the columns that show usage.

import { useState } from "preact/hooks";
import { naturalKey } from "./cluster.js";
import { html } from "./components.js";
import { bytes, decimal, measured, rate } from "./format.js";
import { diskRate, networkRate } from "./health.js";

const MAX_ROWS = 500;

/** @typedef {{title: string, direction: "ascending" | "descending"}} Order */
/** @typedef {{keys: Set<string>, set: (keys: Set<string>) => void}} RowSelection */

/**
 * Sorts rows by a column. Rows without a value come last in both directions.
 * @template Row @param {Row[]} rows @param {Column<Row>} column @param {Order} order
 */
function sorted(rows, column, { direction }) {
  const sign = direction === "ascending" ? 1 : -1;
  const keyed = rows.map((row) => {
    const value = column.value?.(row) ?? "";
    return { row, key: typeof value === "string" ? naturalKey(value) : value };
  });
  keyed.sort((one, other) => {
    if (one.key === other.key) return 0;
    if (one.key === "" || other.key === "") return one.key === "" ? 1 : -1;
    return one.key < other.key ? -sign : sign;
  });
  return keyed.map(({ row }) => row);
}

/**
 * The first column is the row header. With a `selection`, each row has a checkbox.
 * @template Row
 * @param {{name: string, rows: Row[], columns: Column<Row>[], keyOf: (row: Row) => string, selection?: RowSelection}} props
 */
export function Table({ name, rows, columns, keyOf, selection }) {
  const [order, setOrder] = useState(/** @type {Order | null} */ (null));
  const sortColumn = columns.find(({ title }) => title === order?.title);
  const shown = (order && sortColumn ? sorted(rows, sortColumn, order) : rows).slice(0, MAX_ROWS);
  /** @param {Column<Row>} column */
  const classOf = ({ numeric, wraps }) => (numeric ? "numeric" : wraps ? "wraps" : null);
  /** @param {Column<Row>} column */
  const header = (column) => {
    const direction = column === sortColumn ? order?.direction : null;
    const descends = direction ? direction === "ascending" : column.numeric;
    const sort = () => setOrder({ title: column.title, direction: descends ? "descending" : "ascending" });
    return html`<th scope="col" class=${classOf(column)} aria-sort=${direction}>
      ${column.value ? html`<button onClick=${sort}>${column.title}</button>` : column.title}
    </th>`;
  };
  /** @param {Row} row */
  const line = (row) => {
    const cells = columns.map((column, place) => {
      const content = (column.cell ?? column.value)?.(row);
      return place
        ? html`<td class=${classOf(column)} data-title=${column.title}>${content}</td>`
        : html`<th scope="row">${content}</th>`;
    });
    const key = keyOf(row);
    return html`<tr key=${key}>${selection && checkbox(`Select ${key}`, [key], selection)}${cells}</tr>`;
  };
  return html`
    <div class="sideways" tabindex="0">
      <table aria-label=${name}>
        <thead><tr>${selection && checkbox("Select all", shown.map(keyOf), selection)}${columns.map(header)}</tr></thead>
        <tbody>${shown.map(line)}</tbody>
      </table>
    </div>
    ${rows.length > MAX_ROWS && html`<p class="faint">Showing ${MAX_ROWS} of ${rows.length}. Use the filter to find the others.</p>`}
    ${!rows.length && html`<p class="faint">None.</p>`}`;
}

/** @param {string} label @param {string[]} keys @param {RowSelection} selection */
function checkbox(label, keys, selection) {
  const isChecked = keys.length > 0 && keys.every((key) => selection.keys.has(key));
  const toggle = () => {
    const next = new Set(selection.keys);
    keys.forEach((key) => (isChecked ? next.delete(key) : next.add(key)));
    selection.set(next);
  };
  return html`<td class="select"><input type="checkbox" aria-label=${label} checked=${isChecked} onChange=${toggle} /></td>`;
}

/**
 * Returns the columns for the current usage of hosts or instances.
 * @template {{name: string}} Row @param {Record<string, UsageSample | undefined>} samples
 * @param {{cpus?: (row: Row) => string, memory?: (row: Row) => string}} capacity what follows the measurement
 * @returns {Column<Row>[]}
 */
export function usageColumns(samples, capacity = {}) {
  /**
   * @param {string} title @param {(sample?: UsageSample) => number | null | undefined} read
   * @param {(value: number) => string} format @param {(row: Row) => string} [suffix] @returns {Column<Row>}
   */
  const column = (title, read, format, suffix) => ({
    title,
    numeric: true,
    value: (row) => read(samples[row.name]),
    cell: (row) => [
      measured(read(samples[row.name]), format),
      suffix && html`<span class="faint">${suffix(row)}</span>`,
    ],
  });
  return [
    column("CPUs", (sample) => sample?.cpus, decimal, capacity.cpus),
    column("Memory", (sample) => sample?.memory_bytes, bytes, capacity.memory),
    column("Disk IO", diskRate, rate),
    column("IOPS", (sample) => sample?.disk_operations_per_second, decimal),
    column("Network", networkRate, rate),
  ];
}
