// Action buttons. Each requires confirmation, and is shown only if the user's role allows its RPC.

import { AgentError, explain, request } from "./agent.js";
import { cluster, linked } from "./cluster.js";
import { h, lines, update } from "./dom.js";

/** Maximum number of steps that a dialog lists. */
const MAX_PLAN_STEPS = 50;

/** @type {Record<string, {title: string, call: string, of: string, effect: string, hasPlan?: boolean}>} */
const ACTIONS = {
  cordon: {
    title: "Cordon",
    call: "SetAvailability",
    of: "host",
    effect: "No new VMs will be placed on this host. Its VMs keep running, but Restart is refused for them.",
  },
  drain: {
    title: "Drain",
    call: "SetAvailability",
    of: "host",
    effect:
      "No new VMs will be placed on this host. Its VMs will migrate live if they can. " +
      "The others will restart on another host, one at a time, or stay down if they cannot leave.",
    hasPlan: true,
  },
  uncordon: {
    title: "Uncordon",
    call: "SetAvailability",
    of: "host",
    effect: "VMs can be placed on this host again. Any drain is cancelled.",
  },
  restart: {
    title: "Restart",
    call: "RestartInstance",
    of: "instance",
    effect: "The instance will stop and start again on the same host.",
  },
  move: {
    title: "Move",
    call: "Move",
    of: "instance",
    effect:
      "Once the target host has its runner and any volumes, the instance will migrate live if it can, or else restart there.",
    hasPlan: true,
  },
  start: {
    title: "Start",
    call: "SetVmRunning",
    of: "vm",
    effect: "All instances of this VM will start.",
  },
  stop: {
    title: "Stop",
    call: "SetVmRunning",
    of: "vm",
    effect: "All instances of this VM will shut down.",
    hasPlan: true,
  },
};

/** @param {string} name of a host, a VM or an instance @param {string[]} actions */
export function buttons(name, actions) {
  const allowed = actions.filter((action) => cluster.visitor.calls.includes(ACTIONS[action].call));
  return allowed.map((action) => h("button", { "data-action": action, "data-name": name }, ACTIONS[action].title));
}

// Buttons are re-rendered frequently, so clicks are delegated to the document.
document.addEventListener("click", ({ target }) => {
  const { action, name } = target instanceof HTMLElement ? target.dataset : {};
  if (action && name) confirm(action, name);
});

/** @param {string} action @param {string} name */
function confirm(action, name) {
  const { title, of, effect, hasPlan } = ACTIONS[action];
  const [cancel, proceed] = [h("button", { type: "button", class: "last" }, "Cancel"), h("button", "first", title)];
  const [to, refusal] = [h("select", { required: "required" }), h("p", { class: "bad words", role: "alert" })];
  const shownPlan = h("div", { class: "stack", role: "status" });
  const form = h(
    "form",
    "",
    h("h2", "", `${title} ${name}?`),
    h("p", "", effect),
    action === "move" && h("label", "stack", "Target host", to),
    shownPlan,
    refusal,
    h("div", "row", cancel, proceed),
  );
  const dialog = h("dialog", { "aria-label": `${title} ${name}` }, form);
  /** @param {unknown} error */
  const refuse = (error) => {
    const unknown = "The agent is unreachable. Check the events before you try again.";
    update(refusal, linked(error instanceof AgentError ? error.message : unknown));
    proceed.disabled = cancel.disabled = false;
  };
  /** @type {OperationPlan | null} */
  let plan = null;
  /** @param {string} path */
  const post = (path) => {
    const body = JSON.stringify({ action, [of]: name, to: to.value, down_vms: plan?.down_vms });
    return request(path, { method: "POST", headers: { "content-type": "application/json" }, body });
  };
  // The action is possible without a plan, because servers of an earlier release have none.
  const loadPlan = async () => {
    const target = to.value;
    proceed.disabled = true;
    update(shownPlan, "Computing the plan…");
    update(refusal);
    plan = null;
    const [loaded, fault] = await post("plans")
      .then(async (response) => [await response.json(), ""])
      .catch((error) => [null, `No plan: ${explain(error)}`]);
    // The plan for a newer choice is on its way.
    if (to.value !== target) return;
    plan = loaded;
    update(shownPlan, plan && planLines(plan));
    update(refusal, fault && linked(fault));
    proceed.disabled = false;
  };
  if (action === "move") {
    proceed.disabled = true;
    to.onchange = loadPlan;
    targets(name).then((options) => {
      to.append(...options);
      return loadPlan();
    }, refuse);
  } else if (hasPlan) loadPlan();
  addEventListener("hashchange", () => dialog.close(), { once: true });
  cancel.onclick = () => dialog.close();
  dialog.onclose = () => dialog.remove();
  form.onsubmit = (event) => {
    event.preventDefault();
    proceed.disabled = cancel.disabled = true;
    post("actions").then(() => dialog.close(), refuse);
  };
  document.body.append(dialog);
  dialog.showModal();
}

/** Returns an option for each other host. Ineligible hosts come last, with the reason. @param {string} instance */
async function targets(instance) {
  /** @type {InstanceDetails} */
  const { explained } = await (await request(`instances/${instance}`)).json();
  const all = explained?.move_targets?.length ? explained.move_targets : (explained?.verdicts ?? []);
  const verdicts = all.toSorted((one, other) => Number(!!one.obstacle) - Number(!!other.obstacle));
  if (verdicts.every(({ obstacle }) => obstacle)) {
    const reasons = verdicts.slice(0, 5).map(({ node, obstacle }) => `${node}: ${obstacle}.`);
    throw new AgentError(0, ["No other host is eligible.", ...reasons].join(" "));
  }
  return verdicts.map(({ node, obstacle }) =>
    h("option", { value: node, disabled: obstacle && "disabled" }, node, obstacle && `: ${obstacle}`),
  );
}

/** Renders a plan, with the instances that stay down first. @param {OperationPlan} plan */
function planLines({ steps, notes, warnings }) {
  const sorted = steps.toSorted((one, other) => Number(other.action === "down") - Number(one.action === "down"));
  const listed = sorted.slice(0, MAX_PLAN_STEPS).map(({ action, instance, why }) => `${instance} (${action}): ${why}`);
  if (steps.length > listed.length) listed.push(`and ${steps.length - listed.length} more`);
  if (steps.length === 0) listed.push("No instance is affected.");
  return [...warnings.map((warning) => h("p", "bad words", `Warning: ${warning}`)), lines([...listed, ...notes])];
}
