// The table of tasks, and the view of one task with its log.

import { actionButton } from "./actions.js";
import { cluster, mayCall } from "./cluster.js";
import { badge, facts, fault, hostLink, html, linked, Panel, since } from "./components.js";
import { shellCommand, size } from "./format.js";
import { toneOf } from "./health.js";
import { Log } from "./log.js";
import { useResource } from "./resource.js";
import { Table } from "./table.js";

const INTERVAL_MS = 3000;

/** Loads the latest tasks, newest first. */
function useTasks() {
  const { data, error } = useResource("tasks", { triggers: [cluster.actionCount], intervalMs: INTERVAL_MS });
  const tasks = /** @type {Task[] | null} */ (data)?.toReversed();
  return { tasks, error: error && `Cannot load the tasks: ${error}` };
}

/** @param {Task} task */
const isActive = (task) => ["pending", "placed", "running"].includes(task.state);

/** @param {string} name */
const taskLink = (name) => name && html`<a href="#/tasks/${name}">${name}</a>`;

/** @param {Task} task */
const taskBadge = (task) => badge(isActive(task) ? "busy" : toneOf(task.state), task.state);

/** @param {Task} task */
const cancelButton = (task) =>
  isActive(task) && actionButton("cancel-task", [{ label: task.name, fields: { task: task.name } }]);

/** @type {Column<Task>[]} */
const COLUMNS = [
  { title: "Task", value: (task) => task.name, cell: (task) => taskLink(task.name) },
  { title: "State", value: (task) => task.state, cell: taskBadge },
  { title: "Name", value: (task) => task.title },
  { title: "Host", value: (task) => task.node, cell: (task) => hostLink(task.node) },
  { title: "Time in state", numeric: true, value: (task) => -task.since || null, cell: (task) => since(task.since) },
  { title: "Command", wraps: true, value: (task) => shellCommand(task.command) },
  { title: "Outcome", wraps: true, value: (task) => task.exit || task.reason },
  { title: "Actions", cell: cancelButton },
];

/** @param {ViewProps} props */
export function Tasks({ matches }) {
  const { tasks, error } = useTasks();
  const rows = tasks?.filter(({ name, title, state, node, command, exit, reason }) =>
    matches(name, title, state, node, exit, reason, ...command),
  );
  /** @param {Task} task */
  const keyOf = (task) => task.name;
  return html`
    <h1>Tasks</h1>
    ${fault(error)}
    ${rows && html`<div class="panel"><${Table} name="Tasks" rows=${rows} columns=${COLUMNS} keyOf=${keyOf} /></div>`}`;
}

/** @param {ViewProps} props */
export function TaskView({ name }) {
  const { tasks, error } = useTasks();
  const task = tasks?.find((one) => one.name === name);
  if (!task)
    return html`<h1>${name}</h1>${fault(error)}${tasks && html`<p>Task not found among the latest tasks.</p>`}`;
  const details = facts({
    Name: task.title,
    Command: html`<code>${shellCommand(task.command)}</code>`,
    Host: hostLink(task.node),
    "Time in state": since(task.since),
    Exit: task.exit,
    Reason: task.reason && linked(task.reason),
    "Retried as": taskLink(task.again),
    Memory: size(task.memory_mib),
  });
  return html`
    <div class="row"><h1>${name}</h1>${taskBadge(task)}<div class="row last">${cancelButton(task)}</div></div>
    ${fault(error)}
    <div class="columns">
      ${mayCall("Logs") && html`<${Log} path="tasks/${name}/log" host=${isActive(task) ? task.node : ""} earlier=${[task.node]} />`}
      <${Panel} title="Details">${details}<//>
    </div>`;
}
