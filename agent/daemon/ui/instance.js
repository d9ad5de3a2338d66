// The instance view: its state and the reason for it, its log, its console and its history.

import { buttons } from "./actions.js";
import {
  cluster,
  detailsAt,
  eventList,
  hasCrashed,
  hostLink,
  instanceTone,
  linked,
  since,
  liveMigration,
  standbyCopy,
} from "./cluster.js";
import { consolePanel } from "./console.js";
import { badge, count, duration, facts, h, lines, panel, size, update } from "./dom.js";
import { Log } from "./log.js";

/** Maximum number of reasons listed, and of hosts named per reason. */
const MAX_NAMED = 8;

/** @type {Record<string, string>} */
const HEALTH = {
  running: "running, no failing checks",
  starting: "not ready yet",
  unready: "running, but its readiness check fails",
  suspended: "suspended, because the host has no lease",
  unknown: "unknown, because the host is unreachable",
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
        shown?.node && h("span", "", "on ", hostLink(shown.node), `, for ${since(shown.since)}`),
        shown && h("div", "row last", instanceButtons(shown)),
      ),
      !shown && h("p", "", "Instance not found."),
      shown?.reason &&
        panel("Reason", tone, (shown.state === "pending" && obstacles(details)) || h("p", "", linked(shown.reason))),
    );
    update(
      side,
      shown && about(shown, details),
      fault && h("p", "bad words", fault),
      details && panel("History", "", eventList(details.history)),
    );
    log.read(shown?.node ?? "", details?.history.map((event) => event.node) ?? []);
  };
}

/** Returns the buttons of an instance and of its VM. @param {Instance} shown */
function instanceButtons({ name, vm, node, state, volumes_host }) {
  if (node) return [...buttons(name, ["restart", "move"]), ...buttons(vm, ["stop"])];
  return [...buttons(name, volumes_host ? ["move"] : []), ...buttons(vm, [state === "stopped" ? "start" : "stop"])];
}

/**
 * Groups the hosts by why they are ineligible. Returns null if any host is eligible.
 * @param {InstanceDetails | null} details
 */
function obstacles(details) {
  const hosts = Map.groupBy(details?.explained?.verdicts ?? [], (verdict) => verdict.obstacle);
  if (!hosts.size || hosts.has("")) return null;
  const reasons = [...hosts]
    .sort(([, one], [, other]) => other.length - one.length)
    .map(([obstacle, all]) => {
      const more = all.length > MAX_NAMED ? ` and ${all.length - MAX_NAMED} more` : "";
      const names = all.map(({ node }) => node).sort();
      return `${names.slice(0, MAX_NAMED).join(", ")}${more}: ${obstacle}`;
    });
  const rest = reasons.length > MAX_NAMED ? ["Run `blixard explain` to see the other hosts."] : [];
  return lines(["No eligible host.", ...reasons.slice(0, MAX_NAMED), ...rest].map(linked));
}

/** @param {Instance} shown @param {InstanceDetails | null} details */
function about(shown, details) {
  const { memory_bytes: memory, processor_ns: processor } = details?.uses ?? {};
  return panel(
    "Details",
    "",
    facts({
      Health: hasCrashed(shown) ? "exited, restarting" : HEALTH[shown.state],
      Restarts: shown.restarts,
      Addresses: shown.addresses.length > 0 && shown.addresses.join(", "),
      CPU: count(shown.vcpus, "vCPU") + (processor ? `, ${duration(processor / 1e6)} of CPU time` : ""),
      Memory: (memory ? `${size(memory / 2 ** 20)} used of ` : "") + size(shown.memory_mib),
      Volumes: shown.disk_mib > 0 && [
        size(shown.disk_mib),
        shown.volumes_host && [" on ", hostLink(shown.volumes_host)],
      ],
      Standby: shown.standby && standbyCopy(shown.standby),
      "Previous standby": shown.previous_standby && standbyCopy(shown.previous_standby),
      Failover: details?.explained && linked(details.explained.failover),
      "Placement rules": details?.explained?.rules || undefined,
      Migration: shown.migration ? liveMigration(shown.migration) : details?.explained?.migration || undefined,
      "Last migration": shown.last_migration && lastMigration(shown.last_migration),
      Runner: details?.explained?.instance.runner,
    }),
  );
}

/** @param {LastMigration} last */
function lastMigration({ error, pause_ms, total_ms }) {
  if (error) return linked(`failed: ${error}`);
  return `took ${(total_ms / 1000).toFixed(1)} s` + (pause_ms === null ? "" : `, with a pause of ${pause_ms} ms`);
}
