// Action buttons. Each requires confirmation, and is shown only if the user's role allows its RPC.

import { AgentError, request } from "./agent.js";
import { cluster, linked } from "./cluster.js";
import { h, update } from "./dom.js";

/** @type {Record<string, {title: string, call: string, of: string, effect: string}>} */
const ACTIONS = {
  cordon: {
    title: "Cordon",
    call: "SetAvailability",
    of: "host",
    effect: "No new VMs will be placed on this host. Its VMs keep running.",
  },
  drain: {
    title: "Drain",
    call: "SetAvailability",
    of: "host",
    effect: "The VMs on this host will stop one at a time and start on other hosts.",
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
    effect: "The instance will stop once the target host has fetched its runner, then start there.",
  },
};

/** @param {string} name of a host or an instance @param {string[]} actions */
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
  const { title, of, effect } = ACTIONS[action];
  const [cancel, proceed] = [h("button", { type: "button", class: "last" }, "Cancel"), h("button", "first", title)];
  const [to, refusal] = [h("select", { required: "required" }), h("p", { class: "bad words", role: "alert" })];
  const form = h(
    "form",
    "",
    h("h2", "", `${title} ${name}?`),
    h("p", "", effect),
    action === "move" && h("label", "stack", "Target host", to),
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
  if (action === "move") targets(name).then((options) => to.append(...options), refuse);
  if (action === "drain") checkCapacity(name).catch(refuse);
  addEventListener("hashchange", () => dialog.close(), { once: true });
  cancel.onclick = () => dialog.close();
  dialog.onclose = () => dialog.remove();
  form.onsubmit = (event) => {
    event.preventDefault();
    proceed.disabled = cancel.disabled = true;
    const body = JSON.stringify({ action, [of]: name, to: to.value });
    request("actions", { method: "POST", headers: { "content-type": "application/json" }, body }).then(
      () => dialog.close(),
      refuse,
    );
  };
  document.body.append(dialog);
  dialog.showModal();
}

/** Returns an option for each other host. Ineligible hosts come last, with the reason. @param {string} instance */
async function targets(instance) {
  /** @type {InstanceDetails} */
  const { explained } = await (await request(`instances/${instance}`)).json();
  const verdicts = (explained?.verdicts ?? []).toSorted(
    (one, other) => Number(!!one.obstacle) - Number(!!other.obstacle),
  );
  if (verdicts.every(({ obstacle }) => obstacle)) {
    const reasons = verdicts.slice(0, 5).map(({ node, obstacle }) => `${node}: ${obstacle}.`);
    throw new AgentError(0, ["No other host is eligible.", ...reasons].join(" "));
  }
  return verdicts.map(({ node, obstacle }) =>
    h("option", { value: node, disabled: obstacle && "disabled" }, node, obstacle && `: ${obstacle}`),
  );
}

/** Throws a warning if some VMs of a host do not fit on other hosts. @param {string} host */
async function checkCapacity(host) {
  /** @type {HostDetails} */
  const { loss } = await (await request(`hosts/${host}`)).json();
  if (loss?.stranded.length)
    throw new AgentError(0, `No other host can run ${loss.stranded.join(", ")}. Draining may leave VMs stopped.`);
}
