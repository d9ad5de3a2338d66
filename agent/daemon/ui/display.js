// The graphical console of an instance. It opens only on request, because opening it records an audit event.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { chunks, explain, openStream, request } from "./agent.js";
import { html, Panel } from "./components.js";

/** Maximum number of bytes per request. */
const MAX_INPUT_BYTES = 16384;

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
    const attach = async () => {
      const { default: RFB } = await import("@novnc/novnc");
      const response = await openStream(`instances/${instance}/display`, end.signal);
      const channel = new Channel(`consoles/${response.headers.get("blixard-console")}`);
      const rfb = new RFB(target, channel);
      rfb.scaleViewport = true;
      rfb.background = "#000";
      rfb.addEventListener("connect", () => setRemark("Click the screen to send keys to the guest."));
      viewer.current = rfb;
      try {
        const closed = new Promise((resolve) => rfb.addEventListener("disconnect", resolve));
        await Promise.race([channel.receive(response), closed]);
      } finally {
        channel.close();
      }
      return "The console closed. Open it again if the VM has restarted or moved.";
    };
    const run = async () => {
      const outcome = await attach().catch((error) => `The console is closed: ${explain(error)}`);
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
  /** @type {number[]} */
  #waiting = [];
  #isSending = false;
  #path;

  /** @param {string} path */
  constructor(path) {
    this.#path = path;
  }

  /** @param {Response} response */
  async receive(response) {
    for await (const chunk of chunks(response.body)) this.onmessage?.({ data: chunk.slice().buffer });
  }

  /** Sends data in order, one request at a time. @param {Uint8Array} data */
  async send(data) {
    this.#waiting.push(...data);
    if (this.#isSending) return;
    this.#isSending = true;
    try {
      while (this.#waiting.length && this.readyState === "open") {
        await request(this.#path, { method: "POST", body: new Uint8Array(this.#waiting.splice(0, MAX_INPUT_BYTES)) });
      }
    } catch {
      // The protocol cannot continue after a gap.
      this.close();
    }
    this.#isSending = false;
  }

  close() {
    if (this.readyState === "closed") return;
    this.readyState = "closed";
    queueMicrotask(() => this.onclose?.({ code: 1000 }));
  }
}
