// The host view: its load, its VMs, the impact of losing it, and its history.

import { actionButton, hostSubject } from "./actions.js";
import { cluster, mayCall, networksOf } from "./cluster.js";
import {
  eventList,
  facts,
  fault,
  hostBadge,
  html,
  instanceLink,
  Lazy,
  lines,
  linked,
  moment,
  Panel,
  since,
  standbyCopy,
} from "./components.js";
import { physicalCpus } from "./health.js";
import { labels } from "./hosts.js";
import { InstanceTable } from "./instances.js";
import { meters } from "./map.js";
import { problemsOf } from "./overview.js";
import { recovery } from "./recovery.js";
import { useDetails } from "./resource.js";

const loadGraphs = async () => (await import("./graphs.js")).Graphs;

/** @param {ViewProps} props */
export function HostView({ name }) {
  const host = cluster.hosts.get(name);
  const { data, error } = useDetails("hosts", name);
  const details = /** @type {HostDetails | null} */ (data);
  const history = details && html`<${Panel} title="History">${eventList(details.history)}<//>`;
  if (!host) return html`<h1>${name}</h1><p>Host not found.</p>${history}`;
  const buttons = offeredActions(host).map((action) => actionButton(action, [hostSubject(name)]));
  // The usage of a host includes that of other users' VMs.
  const hasGraphs = mayCall("ReadUsage") && cluster.visitor.vms.length === 0;
  return html`
    <div class="row"><h1>${name}</h1>${hostBadge(host)}<div class="row last">${buttons}</div></div>
    ${fault(error)}
    ${recovery(host)}
    ${queuedReboot(name)}
    ${problemsOf("host", name)}
    <div class="columns">
      <div class="stack">
        <${InstanceTable} instances=${[...cluster.instances.values()].filter((instance) => instance.node === name)} />
        ${volumes(name)}
        ${cluster.status?.cluster.quorum ? details?.loss && loss(host, details.loss) : unknownLoss(host)}
        ${hasGraphs && html`<${Lazy} load=${loadGraphs} path="hosts/${name}/usage" events=${details?.history ?? []} />`}
      </div>
      <div class="stack"><${Panel} title="Resources">${meters(host)}<//>${about(host, details)}${history}</div>
    </div>`;
}

/** @param {string} name */
function queuedReboot(name) {
  const reboots = cluster.status?.reboots;
  if (!reboots?.left.includes(name) || reboots.now === name || reboots.halted) return null;
  return html`<${Panel} title="Reboot queued">This host will be drained and rebooted.<//>`;
}

/** @param {Host} host */
function offeredActions({ name, alive, availability, held }) {
  const reboots = cluster.status?.reboots;
  // The host is rebooting, and is uncordoned when it returns.
  if (!alive && reboots?.now === name && !reboots.halted) return [];
  const reboot = alive ? ["reboot"] : [];
  if (reboots?.now === name || reboots?.left.includes(name)) reboot.push("cancel-reboot");
  if (availability === "active") return ["cordon", "drain", ...reboot];
  // Draining again shows the current plan, and accepts its downtime.
  const mayDrain = availability === "cordoned" || (availability === "draining" && held > 0);
  return mayDrain ? ["uncordon", "drain", ...reboot] : ["uncordon", ...reboot];
}

/** Lists the volumes and copies of instances that do not run on this host, but take its resources. @param {string} name */
function volumes(name) {
  const rows = [];
  for (const instance of cluster.instances.values()) {
    const link = instanceLink(instance.name);
    if (instance.volumes_host === name && instance.node !== name) rows.push(html`${link}: its volumes`);
    for (const copy of [instance.standby, instance.previous_standby]) {
      if (copy?.host === name) rows.push(html`${link}: ${standbyCopy(copy)}`);
    }
  }
  return rows.length > 0 && html`<${Panel} title="Other volumes and copies">${lines(rows)}<//>`;
}

/** @param {Host} host */
const lossTitle = (host) => (host.alive ? "If this host is lost" : "If this host stays unreachable");

/** @param {Host} host */
const unknownLoss = (host) =>
  html`<${Panel} title=${lossTitle(host)} tone="bad">Unknown, because nothing fails over without a quorum.<//>`;

/** @param {Host} host @param {NonNullable<HostDetails["loss"]>} impact */
function loss(host, { moved, stranded, waiting, ends_quorum, outages = [], addresses = [], unknown = [] }) {
  const title = lossTitle(host);
  if (ends_quorum) {
    return html`<${Panel} title=${title} tone="bad">
      The cluster loses quorum. No VM starts elsewhere, and all VMs with automatic failover are suspended or killed.${" "}
      A replicated VM whose standby is this host cannot write.
    <//>`;
  }
  if (moved.length + stranded.length + waiting.length + addresses.length === 0) return null;
  /** @param {string[]} names */
  const list = (names) => names.length > 0 && linked(names.join(", "));
  const impact = facts({
    "Start elsewhere": list(moved),
    Unknown: unknown.length > 0 && lines(unknown.map(linked)),
    "No eligible host": list(stranded),
    "Wait for the host or an operator": list(waiting),
    "Floating addresses": addresses.length > 0 && lines(addresses.map(({ cause }) => cause)),
    Why: outages.length > 0 && lines(outages.map(({ cause }) => linked(cause))),
  });
  return html`<${Panel} title=${title} tone=${stranded.length ? "bad" : ""}>${impact}<//>`;
}

/** @param {NonNullable<Host["worker"]>} worker */
function cpus(worker) {
  const { total } = worker.cpus;
  return physicalCpus(worker) < total ? `${physicalCpus(worker)}, overcommitted to ${total} vCPUs` : String(total);
}

/** @param {Host} host @param {HostDetails | null} details */
function about(host, details) {
  const { worker } = host;
  // A quick reboot does not make a host unreachable.
  const boot = details?.history.findLast((event) => event.kind === "booted");
  const all = facts({
    [host.alive ? "Reachable for" : "Unreachable for"]: since(
      host.alive ? Math.max(host.since, boot?.at ?? 0) : host.since,
    ),
    "Last reboot": boot && moment(boot.at),
    Role: host.role,
    Address: host.address,
    "Private networks": networksOf(host),
    Lease: worker?.no_fence ? `none: ${worker.no_fence}` : host.lease,
    System: worker && `${worker.system}, ${worker.kvm ? "with" : "without"} KVM`,
    CPUs: worker && cpus(worker),
    Labels: labels(host),
  });
  return html`<${Panel} title="Details">${all}<//>`;
}
