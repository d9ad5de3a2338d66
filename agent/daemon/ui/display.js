// The graphical console of an instance. It opens only on request, because opening it records an audit event.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { chunks, explain } from "./agent.js";
import { cluster } from "./cluster.js";
import { html, Panel } from "./components.js";
import { consoleInput, followGuest } from "./console-input.js";
import { hasGuest } from "./health.js";

/** @param {{instance: string}} props */
export function Display({ instance }) {
  const [isOpen, setOpen] = useState(false);
  const [remark, setRemark] = useState("");
  const screen = useRef(/** @type {HTMLDivElement | null} */ (null));
  const viewer = useRef(/** @type {import("@novnc/novnc").default | null} */ (null));

  useLayoutEffect(() => {
    const target = screen.current;
    if (!isOpen || !target) return;
    const end = new AbortController();
    /** @param {Response} response */
    const attach = async (response) => {
      const { default: RFB } = await import("@novnc/novnc");
      const input = consoleInput(response);
      const channel = new Channel(input.send);
      const rfb = new RFB(target, channel);
      rfb.scaleViewport = true;
      rfb.background = "#000";
      rfb.addEventListener("connect", () => setRemark("Click the screen to send keys to the guest."));
      viewer.current = rfb;
      try {
        const closed = new Promise((resolve) => rfb.addEventListener("disconnect", resolve));
        // The viewer sends requests on its own, so one of them may be the first to find that the connection has ended.
        const failure = input.failure.catch((error) => {
          if (error.status !== 404) throw error;
        });
        // A broken connection is opened again, like one that has ended.
        await Promise.race([channel.receive(response).catch(() => {}), closed, failure]);
      } finally {
        channel.close();
      }
    };
    const run = async () => {
      const outcome = await followGuest(instance, "display", end.signal, attach, setRemark).catch(
        (error) => `The console is closed: ${explain(error)}`,
      );
      if (end.signal.aborted) return;
      setRemark(outcome);
      setOpen(false);
    };
    run();
    target.scrollIntoView({ block: "nearest" });
    return () => end.abort();
  }, [isOpen, instance]);

  const toggle = () => {
    setRemark(isOpen ? "" : "Connecting…");
    setOpen(!isOpen);
  };
  if (!isOpen && !hasGuest(cluster.instances.get(instance))) return null;
  return html`<${Panel} title="Graphical console">
    <div class="row">
      <button onClick=${toggle}>${isOpen ? "Close display" : "Open display"}</button>
      ${
        isOpen &&
        html`<button onClick=${() => viewer.current?.sendCtrlAltDel()}>Ctrl-Alt-Del</button>
        <button onClick=${() => screen.current?.requestFullscreen()}>Full screen</button>`
      }
      <span class="faint" role="status">${remark}</span>
    </div>
    ${isOpen && html`<div ref=${screen} class="display" role="application" aria-label="Display of ${instance}" />`}
  <//>`;
}

/** The part of a WebSocket that noVNC uses, on top of a console's response and its input requests. */
class Channel {
  binaryType = "arraybuffer";
  protocol = "";
  readyState = "open";
  /** @type {((event: {data: ArrayBuffer}) => void) | null} */
  onmessage = null;
  /** @type {((event: {code: number}) => void) | null} */
  onclose = null;
  onopen = null;
  onerror = null;

  /** @param {(data: Uint8Array) => void} send */
  constructor(send) {
    this.send = send;
  }

  /** @param {Response} response */
  async receive(response) {
    for await (const chunk of chunks(response.body)) this.onmessage?.({ data: chunk.slice().buffer });
  }

  close() {
    if (this.readyState === "closed") return;
    this.readyState = "closed";
    queueMicrotask(() => this.onclose?.({ code: 1000 }));
  }
}
