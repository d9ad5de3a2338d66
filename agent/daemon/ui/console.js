// The serial console of an instance. It opens only on request, because opening it records an audit event.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { chunks, explain } from "./agent.js";
import { html, Panel } from "./components.js";
import { cluster } from "./cluster.js";
import { consoleInput, followGuest } from "./console-input.js";
import { hasGuest } from "./health.js";

/** @param {{instance: string}} props */
export function Console({ instance }) {
  // Each session gets a new terminal. The last one stays visible after it has closed.
  const [session, setSession] = useState(0);
  const [isOpen, setOpen] = useState(false);
  const [remark, setRemark] = useState("");
  const [size, setSize] = useState(/** @type {ConsoleMessage["size"]} */ (undefined));
  const frame = useRef(/** @type {HTMLIFrameElement | null} */ (null));

  useLayoutEffect(() => {
    const terminal = frame.current?.contentWindow;
    if (!isOpen || !terminal) return;
    const end = new AbortController();
    /** @param {string} outcome */
    const close = (outcome) => {
      if (end.signal.aborted) return;
      end.abort();
      setRemark(outcome);
      setOpen(false);
    };
    /** @param {unknown} error */
    const fail = (error) =>
      close(`The console is closed: ${explain(error)}. Input that has not reached the guest is dropped.`);
    /** @type {((keys: string) => void) | undefined} */
    let send;
    /** @param {Response} response */
    const attach = async (response) => {
      const input = consoleInput(response);
      input.failure.catch(fail);
      send = (keys) => {
        // The guest would read the input whenever it resumes.
        const state = cluster.instances.get(instance)?.state;
        if (state === "paused" || state === "suspended") input.fail(`the guest is ${state}`);
        else input.send(new TextEncoder().encode(keys));
      };
      setRemark("Keyboard input is sent to the guest. Press Shift-Tab to leave.");
      // A broken connection is opened again, like one that has ended.
      await show(response, terminal).catch(() => {});
      // Input with a gap could form a different command.
      send = () => input.fail("it was reconnecting");
    };
    const run = () => followGuest(instance, "console", end.signal, attach, setRemark).then(close, fail);
    let isReady = false;
    /** @param {MessageEvent<ConsoleMessage>} event */
    const receive = ({ source, data }) => {
      if (source !== terminal) return;
      if (data.input) send?.(data.input);
      if (data.size) setSize(data.size);
      // The first message says that the terminal can receive output.
      if (!isReady) run();
      isReady = true;
    };
    addEventListener("message", receive, { signal: end.signal });
    frame.current?.scrollIntoView({ block: "nearest" });
    return () => end.abort();
  }, [isOpen, session]);

  const toggle = () => {
    setRemark(isOpen ? "" : "Connecting…");
    if (!isOpen) setSession(session + 1);
    setOpen(!isOpen);
  };
  const canOpen = hasGuest(cluster.instances.get(instance));
  if (!canOpen && session === 0) return null;
  const stty = size && `stty cols ${size.columns} rows ${size.rows}`;
  return html`<${Panel} title="Console">
    <div class="row">
      <button disabled=${!isOpen && !canOpen} onClick=${toggle}>${isOpen ? "Close console" : "Open console"}</button>
      <span class="faint" role="status">${remark}</span>
    </div>
    ${
      session > 0 &&
      html`<iframe key=${session} ref=${frame} class="terminal" title="Console of ${instance}"
      sandbox="allow-scripts" src=${import.meta.resolve("./console-frame.html")} />`
    }
    ${isOpen && stty && html`<p class="faint">For full-screen programs, run <code>${stty}</code> in the guest.</p>`}
  <//>`;
}

/** Passes a console's output to the terminal until it ends. @param {Response} response @param {Window} terminal */
async function show(response, terminal) {
  // A sandboxed frame has no origin that could be named.
  terminal.postMessage("connected", "*");
  for await (const output of chunks(response.body)) terminal.postMessage(output, "*");
}
