// The serial console of an instance. It opens only on request, because opening it records an audit event.

import { explain, request, textChunks } from "./agent.js";
import { h, keepingEnd, panel, update } from "./dom.js";
import { Terminal } from "./terminal.js";

/** Maximum number of characters per request. */
const MAX_INPUT_CHARS = 4096;

/** @type {Record<string, string>} */
const KEYS = {
  Enter: "\r",
  Backspace: "\x7f",
  Tab: "\t",
  Escape: "\x1b",
  ArrowUp: "\x1b[A",
  ArrowDown: "\x1b[B",
  ArrowRight: "\x1b[C",
  ArrowLeft: "\x1b[D",
  Home: "\x1b[1~",
  Delete: "\x1b[3~",
  End: "\x1b[4~",
  PageUp: "\x1b[5~",
  PageDown: "\x1b[6~",
};

/** @param {string} instance @param {AbortSignal} signal */
export function consolePanel(instance, signal) {
  const [button, remark, screen] = [
    h("button", "", "Open console"),
    h("span", { class: "faint", role: "status" }),
    h("pre", ""),
  ];
  const input = h("textarea", {
    "aria-label": `Console input for ${instance}`,
    autocapitalize: "off",
    autocorrect: "off",
    spellcheck: "false",
  });
  const box = h("div", { class: "screen", hidden: "hidden" }, screen, input);
  box.onclick = () => getSelection()?.isCollapsed && input.focus({ preventScroll: true });

  /** @param {AbortSignal} open */
  async function show(open) {
    const response = await request(`instances/${instance}/console`, { signal: open });
    const failed = (/** @type {unknown} */ error) => (remark.textContent = `Cannot send input: ${explain(error)}`);
    captureKeys(input, inOrder(`consoles/${response.headers.get("blixard-console")}`, failed), open);
    remark.textContent = "Keyboard input is sent to the guest. Press Shift-Tab to leave.";
    box.hidden = false;
    box.scrollIntoView({ block: "nearest" });
    input.focus();
    const terminal = new Terminal();
    const draw = () => {
      const [before, cursor, behind] = terminal.text();
      keepingEnd(box, () => update(screen, before, h("mark", "", cursor), behind));
    };
    let frame = 0;
    for await (const chunk of textChunks(response)) {
      terminal.write(chunk);
      cancelAnimationFrame(frame);
      frame = requestAnimationFrame(draw);
    }
  }

  /** @type {AbortController | null} */
  let open = null;
  button.onclick = async () => {
    if (open) return open.abort();
    const own = (open = new AbortController());
    button.textContent = "Close console";
    const ended = show(AbortSignal.any([signal, own.signal])).then(() => "The console closed because the VM stopped.");
    remark.textContent = await ended.catch((error) =>
      own.signal.aborted ? "" : `The console is closed: ${explain(error)}`,
    );
    own.abort();
    [open, button.textContent] = [null, "Open console"];
  };
  return panel("Console", "", h("div", "row", button, remark), box);
}

/** @param {HTMLTextAreaElement} input @param {(keys: string) => void} send @param {AbortSignal} signal */
function captureKeys(input, send, signal) {
  /** @param {KeyboardEvent} event */
  const pressed = (event) => {
    if (event.shiftKey || event.altKey || event.metaKey || event.isComposing) return;
    // Ctrl-V pastes.
    const isControl = event.ctrlKey && /^[a-uw-z[\\\]]$/.test(event.key);
    const keys = isControl ? String.fromCharCode(event.key.charCodeAt(0) & 31) : KEYS[event.key];
    if (!keys) return;
    event.preventDefault();
    send(keys);
  };
  /** @param {Event} event */
  const typed = (event) => {
    if (event instanceof InputEvent && event.isComposing) return;
    send(input.value.replaceAll("\n", "\r"));
    input.value = "";
  };
  input.value = "";
  input.addEventListener("keydown", pressed, { signal });
  input.addEventListener("input", typed, { signal });
  input.addEventListener("compositionend", typed, { signal });
}

/**
 * Returns a function that sends input, one request at a time.
 * @param {string} path @param {(error: unknown) => void} failed
 */
function inOrder(path, failed) {
  let [waiting, isSending] = [/** @type {string[]} */ ([]), false];
  return async (/** @type {string} */ keys) => {
    waiting = waiting.concat([...keys]);
    if (isSending) return;
    isSending = true;
    try {
      while (waiting.length) await request(path, { method: "POST", body: waiting.splice(0, MAX_INPUT_CHARS).join("") });
    } catch (error) {
      // Drop the queued input: without its beginning, it could form a different command.
      waiting = [];
      failed(error);
    }
    isSending = false;
  };
}
