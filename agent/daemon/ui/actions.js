// The buttons that change something. Each asks first, and is there only for a visitor who may make its call.

import { Refusal, ask } from "./agent.js";
import { cluster, linked } from "./cluster.js";
import { h, update } from "./dom.js";

/** @type {Record<string, {title: string, call: string, of: string, effect: string}>} */
const ACTIONS = {
  cordon: {
    title: "Cordon",
    call: "SetAvailability",
    of: "host",
    effect: "No new VM is placed there. Its VMs run on.",
  },
  drain: {
    title: "Drain",
    call: "SetAvailability",
    of: "host",
    effect: "Its VMs stop one after the other, and boot on other hosts.",
  },
  uncordon: {
    title: "Uncordon",
    call: "SetAvailability",
    of: "host",
    effect: "VMs may be placed there again, and a drain ends.",
  },
  restart: {
    title: "Restart",
    call: "RestartInstance",
    of: "instance",
    effect: "It stops, and boots again on the same host.",
  },
  move: {
    title: "Move",
    call: "Move",
    of: "instance",
    effect: "It stops once the other host has its runner, and boots there.",
  },
};

/** @param {string} name of a host or an instance @param {string[]} actions */
export function buttons(name, actions) {
  const allowed = actions.filter((action) => cluster.visitor.calls.includes(ACTIONS[action].call));
  return allowed.map((action) => h("button", { "data-action": action, "data-name": name }, ACTIONS[action].title));
}

// Buttons are drawn anew all the time, so they have no listeners of their own.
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
    action === "move" && h("label", "stack", "To", to),
    refusal,
    h("div", "row", cancel, proceed),
  );
  const dialog = h("dialog", { "aria-label": `${title} ${name}` }, form);
  /** @param {unknown} error */
  const refuse = (error) => {
    const unknown = "The agent doesn't answer: look at the events before you try again.";
    update(refusal, linked(error instanceof Refusal ? error.message : unknown));
    proceed.disabled = cancel.disabled = false;
  };
  if (action === "move") targets(name).then((options) => to.append(...options), refuse);
  if (action === "drain") checkRoom(name).catch(refuse);
  addEventListener("hashchange", () => dialog.close(), { once: true });
  cancel.onclick = () => dialog.close();
  dialog.onclose = () => dialog.remove();
  form.onsubmit = (event) => {
    event.preventDefault();
    proceed.disabled = cancel.disabled = true;
    const body = JSON.stringify({ action, [of]: name, to: to.value });
    ask("actions", { method: "POST", headers: { "content-type": "application/json" }, body }).then(
      () => dialog.close(),
      refuse,
    );
  };
  document.body.append(dialog);
  dialog.showModal();
}

/** The other hosts; those that won't do come last, with the reason. @param {string} instance */
async function targets(instance) {
  /** @type {InstanceDetails} */
  const { explained } = await (await ask(`instances/${instance}`)).json();
  const verdicts = (explained?.verdicts ?? []).toSorted(
    (one, other) => Number(!!one.obstacle) - Number(!!other.obstacle),
  );
  if (verdicts.every(({ obstacle }) => obstacle)) {
    const reasons = verdicts.slice(0, 5).map(({ node, obstacle }) => `${node}: ${obstacle}.`);
    throw new Refusal(0, ["No other host will do.", ...reasons].join(" "));
  }
  return verdicts.map(({ node, obstacle }) =>
    h("option", { value: node, disabled: obstacle && "disabled" }, node, obstacle && `: ${obstacle}`),
  );
}

/** Throws a warning if the VMs of a host don't all fit elsewhere. @param {string} host */
async function checkRoom(host) {
  /** @type {HostDetails} */
  const { loss } = await (await ask(`hosts/${host}`)).json();
  if (loss?.stranded.length)
    throw new Refusal(0, `No other host will do for ${loss.stranded.join(", ")}: a drain may leave VMs stopped.`);
}
