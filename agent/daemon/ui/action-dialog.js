// The dialog that confirms an action on one or more subjects, with a plan and a result for each.

import { render } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { hasTurns, performInTurn } from "./action-requests.js";
import { AgentError, explain, post, request } from "./agent.js";
import { changes, cluster } from "./cluster.js";
import { badge, html, lines, linked } from "./components.js";
import { condition } from "./health.js";

/** Maximum number of steps that a plan lists. */
const MAX_PLAN_STEPS = 50;
const RESULT_TONES = { waiting: "busy", accepted: "good", done: "good", failed: "bad", skipped: "idle" };

/** @typedef {{name: string, action: Action, subjects: Subject[]}} DialogProps */
/** @typedef {import("./action-requests.js").Result} Result */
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
  const [era, setEra] = useState(cluster.era);
  const plans = usePlans(action.plan && hasTarget ? requests : [], [attempt, era]);
  const isPlanning = Boolean(action.plan) && hasTarget && plans.length < subjects.length;
  const isRefused = action.plan === "required" && plans.some(({ error }) => error);
  const [typed, setTyped] = useState("");
  const lacksName = action.requiresName && typed.trim() !== subjects[0].label;

  const [results, setResults] = useState(/** @type {Result[]} */ ([]));
  const [isSending, setSending] = useState(false);
  const isSingle = subjects.length === 1;
  const isFinished = !isSingle && !isSending && results.length === subjects.length;
  // A plan is outdated once the quorum or the reachable hosts have changed.
  useEffect(() => {
    if (isSending || isFinished) return;
    const update = () => setEra(cluster.era);
    changes.addEventListener("change", update);
    return () => changes.removeEventListener("change", update);
  }, [isSending, isFinished]);
  // Closing the dialog stops before the next request.
  const closed = useRef(new AbortController()).current;
  useEffect(() => () => closed.abort(), []);
  /** @param {Event} event */
  const submit = async (event) => {
    event.preventDefault();
    setSending(true);
    const bodies = requests.map((body, place) => ({ ...body, down_vms: plans[place]?.plan?.down_vms }));
    const outcomes = await performInTurn(bodies, closed.signal, setResults);
    setSending(false);
    if (isSingle && outcomes[0]?.stage !== "failed") close();
  };

  const items = subjects.map(({ label }, place) => {
    const result = results[place];
    const { plan, error } = plans[place] ?? {};
    if (isSingle) return [plan && planLines(plan), result ? resultText(result) : problem(error)];
    if (!result) return [html`<b>${label}</b>`, plan && planLines(plan), problem(error)];
    return html`<b>${label}</b> ${badge(RESULT_TONES[result.stage], result.stage)} ${resultText(result)}`;
  });
  // A single action has a text while it waits for its runner or for the disruption budget.
  const hasUnsent = isSending && (!isSingle || Boolean(results[0]?.text));
  // "Cancel" would be ambiguous beside "Cancel job".
  const dismissal = isFinished || isSending || name.startsWith("cancel-") ? "Close" : "Cancel";
  const target = isSingle ? subjects[0].label : `${subjects.length} VMs`;
  const heading = action.heading?.(target) ?? `${action.title} ${target}`;
  const isBlocked = !hasTarget || isPlanning || isRefused || lacksName || isSending;
  return html`<dialog ref=${dialog} aria-label=${heading} onClose=${onClose}>
    <form onSubmit=${submit}>
      <h2>${heading}?</h2>
      <p>${action.effect}</p>
      ${hasTurns(requests) && !isFinished && html`<p>Replicas of a VM go one after the other.</p>`}
      ${action.risk && html`<p class="bad words">${action.risk}</p>`}
      ${name === "move" && html`<${TargetPicker} subjects=${subjects} era=${era} value=${to} onChange=${setTo} disabled=${isSending || isFinished} />`}
      <div class="stack" role="status">${isSingle ? items : lines(items)}${isPlanning && "Computing the plan…"}</div>
      ${action.requiresName && html`<${NameField} name=${subjects[0].label} onInput=${setTyped} />`}
      ${hasUnsent && html`<p>Keep this dialog open. Closing it drops what the cluster has not accepted yet.</p>`}
      <div class="row">
        ${isRefused && html`<button type="button" onClick=${() => setAttempt(attempt + 1)}>Plan again</button>`}
        <button type="button" class="last" autofocus=${action.requiresName} onClick=${close}>${hasUnsent ? "Abort" : dismissal}</button>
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

/** @param {Result} result */
const resultText = ({ stage, text }) =>
  stage === "failed" ? problem(text) : text && html`<p class="faint">${linked(text)}</p>`;

/**
 * Returns the plans that have arrived for these requests, in their order.
 * @param {object[]} requests @param {unknown[]} triggers a change loads the plans again
 */
function usePlans(requests, triggers) {
  const wanted = JSON.stringify([requests, triggers]);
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

/**
 * Offers the targets of a move, and loads them again in each `era`.
 * @param {{subjects: Subject[], era: unknown, value: string, onChange: (host: string) => void, disabled: boolean}} props
 */
function TargetPicker({ subjects, era, value, onChange, disabled }) {
  const [targets, setTargets] = useState(/** @type {Target[]} */ ([]));
  const [error, setError] = useState("");
  useEffect(() => {
    let isCurrent = true;
    /** @param {Target[]} all @param {string} error */
    const show = (all, error) => {
      if (!isCurrent) return;
      setTargets(all);
      setError(error);
      // Only the first choice is automatic. One that is no longer eligible is cleared, so that no click goes elsewhere.
      if (!value) onChange(all[0]?.node ?? "");
      else if (!all.some(({ node, obstacle }) => node === value && !obstacle)) onChange("");
    };
    moveTargets(subjects).then(
      (all) => show(all, ""),
      (error) => show([], explain(error)),
    );
    return () => void (isCurrent = false);
  }, [era]);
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
