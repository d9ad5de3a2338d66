// The overview: problems, operations in progress, the hosts with their VMs, and the latest events.

import {
  cluster,
  condition,
  eventList,
  hostLink,
  instanceLink,
  isUnhealthy,
  linked,
  liveMigration,
  standbyCopy,
  unhealthyFirst,
} from "./cluster.js";
import { badge, bar, count, duration, h, lines, panel, update } from "./dom.js";
import { chips, drawn } from "./map.js";

const FEW = 5;
const EVENTS = 12;

/** @type {Record<string, string>} */
const ROLLOUTS = {
  waiting: "has an update waiting for an operator",
  "on-restart": "will be updated at its next start",
  going: "is being updated",
  halted: "has a halted update",
  returning: "is being rolled back",
  returned: "was rolled back",
};

/** @type {View} */
export function overview({ root }) {
  return (matches) => {
    const { status } = cluster;
    if (!status) return;
    const [hosts, instances] = [[...cluster.hosts.values()], [...cluster.instances.values()]];
    const placed = Map.groupBy(unhealthyFirst(instances), (instance) => instance.node);
    /** @param {Instance} instance */
    const isWanted = (instance) => matches(instance.name, instance.state);
    const shown = hosts.filter(
      (host) => matches(host.name, condition(host).word) || placed.get(host.name)?.some(isWanted),
    );
    const unplaced = placed.get("")?.filter(isWanted) ?? [];
    const summary = [
      `${instances.filter((instance) => instance.state === "running").length} of ${count(instances.length, "VM")} running`,
      `${hosts.filter((host) => host.alive).length} of ${count(hosts.length, "host")} reachable`,
      status.cluster.quorum ? `leader: ${status.cluster.leader}` : "no leader",
    ];
    const events = cluster.events.filter((event) => matches(event.kind, event.instance, event.node, event.reason));
    update(
      root,
      h("div", "row", h("h1", "", "Overview"), h("span", "faint", summary.join(" · "))),
      h(
        "div",
        "columns",
        h(
          "div",
          "stack",
          highlights(status),
          h("section", { class: "stack", "aria-label": "Hosts" }, drawn(shown, placed)),
          unplaced.length > 0 && panel("Not placed", "", chips(unplaced)),
          instances.length > 0 && status.losses && survival(status.losses),
        ),
        panel("Events", "", eventList(events.slice(-EVENTS))),
      ),
    );
  };
}

/** Lists all problems and operations in progress; the overview shows only the first few. @type {View} */
export function allProblems({ root }) {
  return (matches) => {
    const { status } = cluster;
    if (!status) return;
    const shown = status.problem_details.filter(({ code, severity, subject, message }) =>
      matches(code, severity, subject?.name ?? "", message),
    );
    const [unsent, work] = [status.problem_count - status.problem_details.filter(isError).length, progress(status)];
    update(
      root,
      h("h1", "", "Problems and progress"),
      panel(
        "Problems",
        "",
        shown.length ? lines(shown.map(problemRow)) : "No problems.",
        unsent > 0 && linked(`${unsent} more; run \`blixard status\` to list all`),
      ),
      work.length > 0 && panel("In progress", "busy", lines(work)),
    );
  };
}

/** Renders the first few problems and operations in progress. @param {Status} status */
function highlights(status) {
  /** @param {number} all */
  const more = (all) => all > FEW && h("a", { href: "#/problems" }, `${all - FEW} more`);
  const [{ problem_details: problems, problem_count }, work] = [status, progress(status)];
  const [errors, notices] = [problems.filter(isError), problems.filter((problem) => !isError(problem))];
  // Always render the container, so that the hosts after it keep their DOM elements.
  return h(
    "div",
    { class: "stack", hidden: problems.length || work.length ? "" : "hidden" },
    problem_count > 0 && panel("Problems", "bad", lines(errors.slice(0, FEW).map(problemRow)), more(problem_count)),
    notices.length > 0 && panel("Notices", "", lines(notices.map(problemRow))),
    work.length > 0 && panel("In progress", "busy", lines(work.slice(0, FEW)), more(work.length)),
  );
}

/** Says whether the loss of any one host is survived. @param {string[]} losses */
function survival(losses) {
  const shown = losses.length ? lines(losses.slice(0, FEW).map(linked)) : "The loss of any one host is survived.";
  return panel("Host failure", "", shown, losses.length > FEW && "Open a host to see the effect of its loss.");
}

/** @param {Problem} problem */
const isError = (problem) => problem.severity !== "notice";

/** Renders a problem with its severity, code, subject and hint. @param {Problem} problem */
function problemRow(problem) {
  const { code, severity, subject, message, hint } = problem;
  /** @param {string} text */
  const withCommands = (text) => text.split("`").map((part, place) => (place % 2 ? h("code", "", part) : part));
  const name = subject?.name ?? "";
  const link = subject?.kind === "host" ? hostLink(name) : subject?.kind === "instance" ? instanceLink(name) : name;
  return [
    h("div", "", badge(isError(problem) ? "bad" : "busy", severity), " ", h("code", "", code), " ", link),
    h("div", "", withCommands(message)),
    hint && h("div", "faint", "hint: ", withCommands(hint)),
  ];
}

/** Renders one line for each rollout, rolling reboot, drain, volume job and volume copy. @param {Status} status */
function progress({ rollouts, reboots, volume_jobs = [] }) {
  /** @param {string} reason */
  const why = (reason) => reason && h("div", "faint", linked(reason));
  /** @param {Instance[]} instances */
  const states = (instances) =>
    instances
      .slice(0, 3)
      .map(({ name, state, reason }) =>
        h("div", "faint", instanceLink(name), ` is ${state}`, reason && [": ", linked(reason)]),
      );
  const all = [...cluster.instances.values()];
  const unhealthy = all.filter(isUnhealthy);
  const updates = rollouts.map(({ vm, state, ready, replicas, reason }) => [
    h("b", "", vm),
    ` ${ROLLOUTS[state] ?? state}: ${ready} of ${count(replicas, "replica")} ready`,
    bar(ready / (replicas || 1)),
    why(reason),
    states(unhealthy.filter((instance) => instance.vm === vm)),
  ]);
  const draining = [...cluster.hosts.values()].filter(
    (host) => host.held && (host.leaving || ["draining", "rebooting"].includes(host.availability)),
  );
  const drains = draining.map((host) => [
    hostLink(host.name),
    ` is being drained: ${host.held} remaining`,
    states(all.filter((instance) => instance.node === host.name)),
  ]);
  const rebootProgress = reboots && [
    reboots.halted ? "Rolling reboot halted: " : "Rolling reboot: ",
    reboots.now && [hostLink(reboots.now), " in progress, "],
    `${reboots.left.length} remaining`,
    why(reboots.reason),
  ];
  const copies = all.flatMap(({ name, standby }) =>
    standby?.progress || standby?.purpose === "move" ? [[instanceLink(name), " ", standbyCopy(standby)]] : [],
  );
  const migrations = all.flatMap(({ name, migration }) =>
    migration ? [[instanceLink(name), " ", liveMigration(migration)]] : [],
  );
  const jobs = volume_jobs.map(volumeJob);
  return [...(rebootProgress ? [rebootProgress] : []), ...drains, ...updates, ...jobs, ...copies, ...migrations];
}

/** Renders a backup, restore or snapshot with its progress. @param {VolumeJob} job */
function volumeJob({ host, spec, state, progress }) {
  /** @param {number} bytes */
  const size = (bytes) =>
    bytes < 2 ** 30 ? `${(bytes / 2 ** 20).toFixed(1)} MiB` : `${(bytes / 2 ** 30).toFixed(1)} GiB`;
  const { step = state, done_bytes = 0, total_bytes = 0, bytes_per_second = 0, seconds_left = 0 } = progress ?? {};
  const details = [
    total_bytes ? `${step} ${size(done_bytes)} of ${size(total_bytes)}` : step,
    bytes_per_second && `${size(bytes_per_second)}/s`,
    seconds_left && `${duration(seconds_left * 1000)} left`,
    progress?.detail,
  ];
  return [
    spec.instance ? instanceLink(spec.instance) : "restic",
    ` ${spec.operation} on `,
    hostLink(host),
    `: ${details.filter(Boolean).join(", ")}`,
    total_bytes > 0 && bar(done_bytes / total_bytes),
  ];
}
