// The actions and their buttons. Each requires confirmation, and is shown only if the user may perform it.

import { openDialog } from "./action-dialog.js";
import { cluster, mayCall } from "./cluster.js";
import { html } from "./components.js";

/** Keyed by the names in src/web/actions.rs. @type {Record<string, Action>} */
const ACTIONS = {
  cordon: {
    title: "Cordon",
    call: "SetAvailability",
    effect: "No new VMs will be placed on this host. Its VMs keep running, but Restart is refused for them.",
  },
  drain: {
    title: "Drain",
    call: "SetAvailability",
    effect:
      "No new VMs will be placed on this host. Its VMs will migrate live if they can. " +
      "The others will restart on another host, or stay down if they cannot leave.",
    plan: "optional",
  },
  uncordon: {
    title: "Uncordon",
    call: "SetAvailability",
    effect: "VMs can be placed on this host again. Any drain is cancelled, and a reboot of this host halts.",
  },
  reboot: {
    title: "Reboot",
    call: "BeginReboots",
    effect: "The host will be drained and then rebooted. VMs that cannot leave it are down until it is back.",
    plan: "required",
  },
  "cancel-reboot": {
    title: "Cancel reboot",
    heading: () => "Cancel the reboots of all hosts",
    call: "EndReboots",
    effect: "No further host will be drained or rebooted. A host that is already shutting down still reboots.",
  },
  "confirm-dead": {
    title: "Confirm dead",
    heading: (host) => `Confirm that ${host} is dead`,
    call: "ConfirmDead",
    effect: "The cluster will assume that this host is powered off, and will start its VMs elsewhere if it can.",
    risk:
      "If the host has only lost its network, its VMs will run twice. That can corrupt shared storage and lose " +
      "writes, and cannot be undone. Check that the host is off, or cut its power first.",
    requiresName: true,
    plan: "required",
  },
  restart: {
    title: "Restart",
    call: "RestartInstance",
    effect: "Each instance will stop and start again on the same host.",
  },
  move: {
    title: "Move",
    call: "Move",
    effect:
      "Once the target host has its runner and any volumes, each instance will migrate live if it can, or else restart there.",
    plan: "optional",
  },
  "cancel-move": {
    title: "Cancel move",
    heading: (instance) => `Cancel the move of ${instance}`,
    call: "CancelMove",
    effect: "The copy will be discarded, and the instance will stay on its host.",
  },
  pause: {
    title: "Pause",
    call: "SetInstancePaused",
    effect: "The guest will keep its memory, but will not run until it is resumed or restarted.",
  },
  resume: { title: "Resume", call: "SetInstancePaused", effect: "The guest will continue where it was paused." },
  start: { title: "Start", call: "SetVmRunning", effect: "All instances of each VM will start." },
  stop: { title: "Stop", call: "SetVmRunning", effect: "All instances of each VM will shut down.", plan: "optional" },
  "force-off": {
    title: "Force off",
    call: "PowerOffInstance",
    effect: "All instances of the VM will be killed without a shutdown.",
    risk: "As in a power failure, the guests lose all data that they have not written to disk.",
    plan: "optional",
  },
  update: {
    title: "Update",
    call: "SteerRollout",
    effect: "The VM will be updated to its latest configuration, one instance at a time.",
  },
  "roll-back": {
    title: "Roll back",
    call: "SteerRollout",
    effect:
      "The VM will return to its previous configuration, one instance at a time. " +
      "Volumes keep their present data, which the new guest may have changed.",
  },
  snapshot: {
    title: "Take snapshot",
    call: "StartVolumeJob",
    changesVolumes: true,
    effect: "The snapshot stays on the host of the volumes. A running guest is paused briefly.",
  },
  backup: {
    title: "Back up",
    call: "StartVolumeJob",
    changesVolumes: true,
    effect: "The volumes will be copied to this backup target. Old backups are removed according to its retention.",
  },
  verify: {
    title: "Verify",
    call: "StartVolumeJob",
    changesVolumes: true,
    effect: "The backup will be read completely and checked for damage.",
  },
  restore: {
    title: "Restore",
    call: "StartVolumeJob",
    changesVolumes: true,
    effect: "The instance will get the volumes of this restore point. If it is running, it will restart.",
    plan: "required",
  },
  "return-to": {
    title: "Roll back",
    call: "RollBackToRelease",
    changesVolumes: true,
    effect: "The VM will get the release and the volumes of this snapshot. Each running instance will restart.",
    plan: "required",
  },
  "delete-snapshot": {
    title: "Delete",
    call: "StartVolumeJob",
    changesVolumes: true,
    effect: "The snapshot will be deleted permanently.",
  },
  "cancel-job": { title: "Cancel job", call: "CancelVolumeJob", effect: "The job will stop, or will never start." },
  "cancel-task": { title: "Cancel task", call: "CancelTask", effect: "The task will stop, or will never start." },
};

/** @param {string} name of an action */
export function isAllowed(name) {
  const { call, changesVolumes } = ACTIONS[name];
  return mayCall(call) && (!changesVolumes || cluster.visitor.changes_volumes);
}

/** @param {string} host @returns {Subject} */
export const hostSubject = (host) => ({ label: host, fields: { host } });

/** @param {string} vm @returns {Subject} */
export const vmSubject = (vm) => ({ label: vm, fields: { vm } });

/** @param {string} instance @returns {Subject} */
export const instanceSubject = (instance) => ({ label: instance, fields: { instance } });

/** @param {string} name of an action @param {Subject[]} subjects @param {string} label */
export function actionButton(name, subjects, label = ACTIONS[name].title) {
  const open = () => openDialog({ name, action: ACTIONS[name], subjects });
  return isAllowed(name) && html`<button key=${label} disabled=${!subjects.length} onClick=${open}>${label}</button>`;
}

/** @param {string} vm */
export const rolloutOf = (vm) => cluster.status?.rollouts.find((rollout) => rollout.vm === vm);

/** Renders the buttons that update a VM or roll it back. @param {Instance | undefined} replica any of its replicas */
export function rolloutButtons(replica) {
  if (!replica) return null;
  const subjects = [vmSubject(replica.vm)];
  const state = rolloutOf(replica.vm)?.state ?? "";
  return [
    ["waiting", "on-restart"].includes(state) && actionButton("update", subjects),
    ["halted", "returned"].includes(state) && actionButton("update", subjects, "Retry update"),
    replica.can_roll_back && actionButton("roll-back", subjects),
  ];
}
