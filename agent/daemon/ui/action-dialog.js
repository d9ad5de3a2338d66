// The dialog that confirms an action on one or more subjects, with a plan and a result for each.

import { render } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { AgentError, explain, post, request } from "./agent.js";
import { cluster, notify } from "./cluster.js";
import { badge, html, lines, linked } from "./components.js";
import { condition } from "./health.js";

/** Maximum number of steps that a plan lists. */
const MAX_PLAN_STEPS = 50;
const UNKNOWN_OUTCOME = "The agent is unreachable. Check the events before you try again.";

/** @typedef {{name: string, action: Action, subjects: Subject[]}} DialogProps */
/** @typedef {{plan?: OperationPlan, error?: string}} Planned */
/** @typedef {Verdict & {isStandby?: boolean}} Target */

/** Opens a dialog outside of the view, because an action may remove its own button. @param {DialogProps} props */
export function openDialog(props) {
  const container = document.body.appendChild(document.createElement("div"));
  const remove = () => {
    render(null, container);
    container.remove();
  };
  render(html`<${ActionDialog} ...${props} onClose=${remove} />`, container);
}

/** @param {DialogProps & {onClose: () => void}} props */
function ActionDialog({ name, action, subjects, onClose }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const close = () => dialog.current?.close();
  useLayoutEffect(() => {
    dialog.current?.showModal();
    addEventListener("hashchange", close);
    return () => removeEventListener("hashchange", close);
  }, []);

  const [to, setTo] = useState("");
  const hasTarget = name !== "move" || to !== "";
  const requests = subjects.map(({ fields }) => ({ action: name, to, ...fields }));
  const [attempt, setAttempt] = useState(0);
  const plans = usePlans(action.plan && hasTarget ? requests : [], attempt);
  const isPlanning = Boolean(action.plan) && hasTarget && plans.length < subjects.length;
  const isRefused = action.plan === "required" && plans.some(({ error }) => error);
  const [typed, setTyped] = useState("");
  const lacksName = action.requiresName && typed.trim() !== subjects[0].label;

  // For each subject that was sent, its error, or an empty string if the cluster has accepted the action.
  const [results, setResults] = useState(/** @type {string[]} */ ([]));
  const [isSending, setSending] = useState(false);
  const isSingle = subjects.length === 1;
  const isFinished = !isSingle && results.length === subjects.length;
  /** @param {Event} event */
  const submit = async (event) => {
    event.preventDefault();
    setSending(true);
    setResults([]);
    const errors = [];
    for (const [place, body] of requests.entries()) {
      // Closing the dialog stops before the next subject.
      if (!dialog.current?.open) return;
      errors.push(await send({ ...body, down_vms: plans[place]?.plan?.down_vms }));
      setResults([...errors]);
    }
    setSending(false);
    if (isSingle && !errors[0]) close();
  };

  const items = subjects.map(({ label }, place) => {
    const result = results[place];
    const { plan, error } = plans[place] ?? {};
    if (isSingle) return [plan && planLines(plan), problem(result || error)];
    if (result === undefined) return [html`<b>${label}</b>`, plan && planLines(plan), problem(error)];
    return html`<b>${label}</b> ${result ? badge("bad", "failed") : badge("good", "accepted")} ${problem(result)}`;
  });
  const target = isSingle ? subjects[0].label : `${subjects.length} VMs`;
  const heading = action.heading?.(target) ?? `${action.title} ${target}`;
  const isBlocked = !hasTarget || isPlanning || isRefused || lacksName || isSending;
  return html`<dialog ref=${dialog} aria-label=${heading} onClose=${onClose}>
    <form onSubmit=${submit}>
      <h2>${heading}?</h2>
      <p>${action.effect}</p>
      ${action.risk && html`<p class="bad words">${action.risk}</p>`}
      ${name === "move" && html`<${TargetPicker} subjects=${subjects} value=${to} onChange=${setTo} disabled=${isSending || isFinished} />`}
      <div class="stack" role="status">${isSingle ? items : lines(items)}${isPlanning && "Computing the plan…"}</div>
      ${action.requiresName && html`<${NameField} name=${subjects[0].label} onInput=${setTyped} />`}
      <div class="row">
        ${isRefused && html`<button type="button" onClick=${() => setAttempt(attempt + 1)}>Plan again</button>`}
        <button type="button" class="last" autofocus=${action.requiresName} onClick=${close}>${isFinished || isSending ? "Close" : "Cancel"}</button>
        ${!isFinished && html`<button class="first" disabled=${isBlocked}>${action.title}</button>`}
      </div>
    </form>
  </dialog>`;
}

/** @param {{name: string, onInput: (typed: string) => void}} props */
const NameField = ({ name, onInput }) => html`<label class="stack">
  <span>Type <b>${name}</b> to confirm</span>
  <input autocomplete="off" autocapitalize="off" spellcheck=${false} maxlength="100"
    onInput=${(/** @type {{currentTarget: HTMLInputElement}} */ event) => onInput(event.currentTarget.value)} />
</label>`;

/** @param {string | undefined} text */
const problem = (text) => text && html`<p class="bad words" role="alert">${linked(text)}</p>`;

/** Sends an action, and returns its error or an empty string. @param {object} body */
async function send(body) {
  const error = await post("actions", body).then(
    () => "",
    (error) => (error instanceof AgentError ? error.message || `HTTP status ${error.status}` : UNKNOWN_OUTCOME),
  );
  cluster.actionCount += 1;
  notify();
  return error;
}

/**
 * Returns the plans that have arrived for these requests, in their order.
 * @param {object[]} requests @param {number} attempt a change loads the plans again
 */
function usePlans(requests, attempt) {
  const wanted = JSON.stringify([requests, attempt]);
  const [loaded, setLoaded] = useState({ wanted, plans: /** @type {Planned[]} */ ([]) });
  useEffect(() => {
    let isCurrent = true;
    const load = async () => {
      const plans = [];
      for (const body of requests) {
        const planned = await post("plans", body)
          .then(async (response) => ({ plan: await response.json() }))
          .catch((error) => ({ error: `No plan: ${explain(error)}` }));
        if (!isCurrent) return;
        plans.push(planned);
        setLoaded({ wanted, plans: [...plans] });
      }
    };
    load();
    return () => void (isCurrent = false);
  }, [wanted]);
  return loaded.wanted === wanted ? loaded.plans : [];
}

/** Renders a plan, with the instances that stay down first. @param {OperationPlan} plan */
function planLines({ steps, notes, warnings }) {
  const sorted = steps.toSorted((one, other) => Number(other.action === "down") - Number(one.action === "down"));
  const listed = sorted.slice(0, MAX_PLAN_STEPS).map(({ action, instance, why }) => `${instance} (${action}): ${why}`);
  if (steps.length > listed.length) listed.push(`and ${steps.length - listed.length} more`);
  if (steps.length === 0) listed.push("No instance is affected.");
  return [warnings.map((warning) => html`<p class="bad words">Warning: ${warning}</p>`), lines([...listed, ...notes])];
}

/** @param {{subjects: Subject[], value: string, onChange: (host: string) => void, disabled: boolean}} props */
function TargetPicker({ subjects, value, onChange, disabled }) {
  const [targets, setTargets] = useState(/** @type {Target[]} */ ([]));
  const [error, setError] = useState("");
  useEffect(() => {
    moveTargets(subjects).then(
      (all) => {
        setTargets(all);
        onChange(all[0].node);
      },
      (error) => setError(explain(error)),
    );
  }, []);
  const options = targets.map(
    ({ node, obstacle, isStandby }) => html`<option value=${node} disabled=${Boolean(obstacle)}>
      ${node}${isStandby && " (standby)"}${obstacle && `: ${obstacle}`}
    </option>`,
  );
  /** @param {{currentTarget: HTMLSelectElement}} event */
  const select = (event) => onChange(event.currentTarget.value);
  return html`
    <label class="stack">
      Target host
      <select required value=${value} disabled=${disabled} onChange=${select}>${options}</select>
    </label>
    ${problem(error)}`;
}

/**
 * Returns the hosts to offer: the standby first, because it has the volumes already, and ineligible hosts last.
 * For several instances, their plans say which of them do not fit.
 * @param {Subject[]} subjects @returns {Promise<Target[]>}
 */
async function moveTargets(subjects) {
  const targets = subjects.length === 1 ? await targetsOf(subjects[0].fields.instance) : allTargets();
  /** @param {Target} target */
  const rank = ({ obstacle, isStandby }) => (obstacle ? 2 : isStandby ? 0 : 1);
  if (targets.some(({ obstacle }) => !obstacle)) return targets.toSorted((one, other) => rank(one) - rank(other));
  const reasons = targets.slice(0, 5).map(({ node, obstacle }) => `${node}: ${obstacle}.`);
  throw new AgentError(0, ["No other host is eligible.", ...reasons].join(" "));
}

/** @param {string} instance @returns {Promise<Target[]>} */
async function targetsOf(instance) {
  /** @type {InstanceDetails} */
  const { explained } = await (await request(`instances/${instance}`)).json();
  const verdicts = explained?.move_targets?.length ? explained.move_targets : (explained?.verdicts ?? []);
  return verdicts.map((verdict) => ({ ...verdict, isStandby: verdict.node === explained?.instance.standby?.host }));
}

/** @returns {Target[]} */
const allTargets = () =>
  [...cluster.hosts.values()].map((host) => ({
    node: host.name,
    obstacle: host.alive && host.availability === "active" ? "" : condition(host).word,
  }));
