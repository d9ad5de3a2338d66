// The terminal emulator. It runs in a sandboxed frame, and exchanges messages with console.js.

const terminal = new Terminal({
  fontFamily: 'ui-monospace, "DejaVu Sans Mono", monospace',
  fontSize: 13,
  scrollback: 5000,
  // Hyperlinks from a guest stay text.
  linkHandler: { activate() {} },
});
const fit = new FitAddon.FitAddon();

// The agent replays earlier output without marking its end, so all output of a connection before its first input counts
// as replayed.
let hasInput = false;
let unparsedReplays = 0;

/** @param {ConsoleMessage} message */
const send = (message) => parent.postMessage(message, "*");

/** @param {Uint8Array} output */
function write(output) {
  if (hasInput) return terminal.write(output);
  unparsedReplays += 1;
  terminal.write(output, () => (unparsedReplays -= 1));
}

function resize() {
  fit.fit();
  send({ size: { columns: terminal.cols, rows: terminal.rows } });
}

terminal.onData((input) => {
  // The reply to a replayed query, such as ESC[6n, would be typed into whatever runs now.
  const isStaleReply = input.startsWith("\x1b") && (!hasInput || unparsedReplays > 0);
  if (!isStaleReply) send({ input });
});
// The browser handles these: Shift-Tab leaves the console, Ctrl-V pastes, and Ctrl-C copies a selection.
terminal.attachCustomKeyEventHandler(({ key, shiftKey, ctrlKey }) => {
  const isClipboard = ctrlKey && (key === "v" || (key === "c" && terminal.hasSelection()));
  return !isClipboard && !(shiftKey && key === "Tab");
});
for (const type of ["keydown", "paste", "input"]) addEventListener(type, () => (hasInput = true), { capture: true });
addEventListener("message", ({ source, data }) => {
  if (source !== parent) return;
  if (data === "connected") hasInput = false;
  else write(data);
});
addEventListener("resize", resize);

terminal.loadAddon(fit);
terminal.open(document.body);
terminal.focus();
resize();
