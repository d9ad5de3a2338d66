// The first view: problems, work in progress, the hosts with their VMs, and the newest events.

import { cluster, condition, hostLink, instanceLink, isUnwell, linked, story, unwellFirst } from "./cluster.js";
import { badge, bar, count, h, lines, panel, update } from "./dom.js";
import { chips, drawn } from "./map.js";

const FEW = 5;
const EVENTS = 12;

/** @type {Record<string, string>} */
const ROLLOUTS = {
  waiting: "has an update that waits for a person",
  "on-restart": "takes its update at its next start",
  going: "is being updated",
  halted: "has an update that has halted",
  returning: "goes back to its earlier declaration",
  returned: "has gone back to its earlier declaration",
};

/** @type {View} */
export function overview({ root }) {
  return (matches) => {
    const { status } = cluster;
    if (!status) return;
    const [hosts, instances] = [[...cluster.hosts.values()], [...cluster.instances.values()]];
    const placed = Map.groupBy(unwellFirst(instances), (instance) => instance.node);
    /** @param {Instance} instance */
    const isWanted = (instance) => matches(instance.name, instance.state);
    const shown = hosts.filter(
      (host) => matches(host.name, condition(host).word) || placed.get(host.name)?.some(isWanted),
    );
    const nowhere = placed.get("")?.filter(isWanted) ?? [];
    const summary = [
      `${instances.filter((instance) => instance.state === "running").length} of ${count(instances.length, "VM")} running`,
      `${hosts.filter((host) => host.alive).length} of ${count(hosts.length, "host")} answering`,
      status.cluster.quorum ? `${status.cluster.leader} leads` : "no leader",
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
          news(status),
          h("section", { class: "stack", "aria-label": "Hosts" }, drawn(shown, placed)),
          nowhere.length > 0 && panel("On no host", "", chips(nowhere)),
        ),
        panel("Events", "", story(events.slice(-EVENTS))),
      ),
    );
  };
}

/** All problems and all work in progress, of which the overview has only the first. @type {View} */
export function allProblems({ root }) {
  return (matches) => {
    const { status } = cluster;
    if (!status) return;
    const shown = status.problems.filter(({ code, severity, subject, message }) =>
      matches(code, severity, subject?.name ?? "", message),
    );
    const [unsent, work] = [status.problem_count - status.problems.filter(isError).length, progress(status)];
    update(
      root,
      h("h1", "", "Problems and progress"),
      panel(
        "Problems",
        "",
        shown.length ? lines(shown.map(problemRow)) : "None.",
        unsent > 0 && linked(`${unsent} more: \`blixard status\` lists all`),
      ),
      work.length > 0 && panel("In progress", "busy", lines(work)),
    );
  };
}

/** The first problems, and the first work in progress. @param {Status} status */
function news(status) {
  /** @param {number} all */
  const more = (all) => all > FEW && h("a", { href: "#/problems" }, `${all - FEW} more`);
  const [{ problems, problem_count }, work] = [status, progress(status)];
  const [errors, notices] = [problems.filter(isError), problems.filter((problem) => !isError(problem))];
  // It is always there, so that the hosts behind it keep their elements.
  return h(
    "div",
    { class: "stack", hidden: problems.length || work.length ? "" : "hidden" },
    problem_count > 0 && panel("Problems", "bad", lines(errors.slice(0, FEW).map(problemRow)), more(problem_count)),
    notices.length > 0 && panel("Notices", "", lines(notices.map(problemRow))),
    work.length > 0 && panel("In progress", "busy", lines(work.slice(0, FEW)), more(work.length)),
  );
}

/** @param {Problem} problem */
const isError = (problem) => problem.severity !== "notice";

/** A problem with its severity, code, subject and hint. @param {Problem} problem */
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

/** Rollouts, reboots and drains, a line each. @param {Status} status */
function progress({ rollouts, reboots }) {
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
  const unwell = all.filter(isUnwell);
  const updates = rollouts.map(({ vm, state, ready, replicas, reason }) => [
    h("b", "", vm),
    ` ${ROLLOUTS[state] ?? state}: ${ready} of ${count(replicas, "replica")} ready`,
    bar(ready / (replicas || 1)),
    why(reason),
    states(unwell.filter((instance) => instance.vm === vm)),
  ]);
  const emptied = [...cluster.hosts.values()].filter(
    (host) => host.held && (host.leaving || ["draining", "rebooting"].includes(host.availability)),
  );
  const drains = emptied.map((host) => [
    hostLink(host.name),
    ` is being drained: ${host.held} to go`,
    states(all.filter((instance) => instance.node === host.name)),
  ]);
  const turns = reboots && [
    reboots.halted ? "The reboots have halted: " : "Hosts reboot in turn: ",
    reboots.now && [hostLink(reboots.now), " now, "],
    `${reboots.left.length} to come`,
    why(reboots.reason),
  ];
  return [...(turns ? [turns] : []), ...drains, ...updates];
}
