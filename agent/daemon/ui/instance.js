// One instance: its state and the reason for it, its log, its console and its history.

import { buttons } from "./actions.js";
import { cluster, detailsAt, hasCrashed, hostLink, instanceTone, linked, since, story } from "./cluster.js";
import { consolePanel } from "./console.js";
import { badge, count, duration, facts, h, lines, panel, size, update } from "./dom.js";
import { Log } from "./log.js";

/** Most obstacles that are listed, and most hosts that are named beside one. */
const MAX_NAMED = 8;

/** @type {Record<string, string>} */
const HEALTH = {
  running: "it runs, and no check fails",
  starting: "it isn't ready yet",
  unready: "it runs, and its guest doesn't answer",
  unknown: "not known, since its host is silent",
};

/** @type {View} */
export function oneInstance(place) {
  const { root, name, signal } = place;
  /** @type {ReturnType<typeof detailsAt<InstanceDetails>>} */
  const read = detailsAt(`instances/${name}`, place);
  const [head, side, log] = [h("div", "stack"), h("div", "stack"), new Log(name, signal)];
  const terminal = cluster.visitor.calls.includes("Attach") && consolePanel(name, signal);
  root.append(head, h("div", "columns", h("div", "stack", log.panel, terminal), side));
  return () => {
    const shown = cluster.instances.get(name);
    const { details, fault } = read(shown);
    const tone = shown ? instanceTone(shown) : "";
    update(
      head,
      h(
        "div",
        "row",
        h("h1", "", name),
        shown && badge(tone, shown.state),
        shown?.node && [
          h("span", "", "on ", hostLink(shown.node), `, for ${since(shown.since)}`),
          h("div", "row last", buttons(name, ["restart", "move"])),
        ],
      ),
      !shown && h("p", "", "The cluster has no instance of this name now."),
      shown?.reason &&
        panel("Reason", tone, (shown.state === "pending" && obstacles(details)) || h("p", "", linked(shown.reason))),
    );
    update(
      side,
      shown && about(shown, details),
      fault && h("p", "bad words", fault),
      details && panel("History", "", story(details.history)),
    );
    log.read(shown?.node ?? "", details?.history.map((event) => event.node) ?? []);
  };
}

/** The hosts by the reason why they won't do; nothing if one would. @param {InstanceDetails | null} details */
function obstacles(details) {
  const hosts = Map.groupBy(details?.explained?.verdicts ?? [], (verdict) => verdict.obstacle);
  if (!hosts.size || hosts.has("")) return null;
  const told = [...hosts]
    .sort(([, one], [, other]) => other.length - one.length)
    .map(([obstacle, all]) => {
      const more = all.length > MAX_NAMED ? ` and ${all.length - MAX_NAMED} more` : "";
      const names = all.map(({ node }) => node).sort();
      return `${names.slice(0, MAX_NAMED).join(", ")}${more}: ${obstacle}`;
    });
  const rest = told.length > MAX_NAMED ? ["`blixard explain` has the other hosts."] : [];
  return lines(["No host will do.", ...told.slice(0, MAX_NAMED), ...rest].map(linked));
}

/** @param {Instance} shown @param {InstanceDetails | null} details */
function about(shown, details) {
  const { memory_bytes: memory, processor_ns: processor } = details?.uses ?? {};
  return panel(
    "About",
    "",
    facts({
      Health: hasCrashed(shown) ? "it has ended, and is started again" : HEALTH[shown.state],
      Restarts: shown.restarts,
      Addresses: shown.addresses.length > 0 && shown.addresses.join(", "),
      Processor: count(shown.vcpus, "CPU") + (processor ? `, used for ${duration(processor / 1e6)}` : ""),
      Memory: (memory ? `${size(memory / 2 ** 20)} in use, of ` : "") + size(shown.memory_mib),
      Volumes: shown.disk_mib > 0 && size(shown.disk_mib),
      Failover: details?.explained && linked(details.explained.failover),
      Runner: details?.explained?.instance.runner,
    }),
  );
}
