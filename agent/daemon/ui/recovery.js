// What to do about an unreachable host. It is shown for the host and for its instances.

import { actionButton, hostSubject } from "./actions.js";
import { cluster } from "./cluster.js";
import { hostLink, html, Panel } from "./components.js";

/** @param {Host | undefined} host */
export function recovery(host) {
  if (!host || host.alive || host.lease === "dead") return null;
  if (!cluster.status?.cluster.quorum) {
    return html`<${Panel} title="Recovery" tone="bad">
      <p>Nothing fails over without a quorum. See <a href="#/problems">how to restore it</a>.</p>
    <//>`;
  }
  const hasVolumes = [...cluster.instances.values()].some(({ volumes_host }) => volumes_host === host.name);
  // Nothing waits for an empty host, and a rebooting one is expected back.
  if (!host.held && (!hasVolumes || host.availability === "rebooting")) return null;
  const button = actionButton("confirm-dead", [hostSubject(host.name)]);
  return html`<${Panel} title="Recovery" tone="bad">
    <p>VMs with manual failover wait until ${hostLink(host.name)} returns, or an admin confirms that it is powered off.</p>
    ${button && html`<div class="row">${button}</div>`}
  <//>`;
}
