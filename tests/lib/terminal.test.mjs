// For `node --test`: the terminal emulator of the web UI's console, whose input a guest controls.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import test from "node:test";

// Node treats a *.js file as a module only if there is a package.json.
const source = readFileSync(new URL("../../agent/daemon/ui/terminal.js", import.meta.url), "base64");
const { Terminal } = await import(`data:text/javascript;base64,${source}`);

function shown(...pieces) {
  const terminal = new Terminal();
  pieces.forEach((piece) => terminal.write(piece));
  return terminal.text().join("");
}

test("a screen shows what shells and editors draw", () => {
  for (const [written, seen] of [
    ["lx\b\x1b[Ks\tb", "ls      b"],
    ["\x1b[1;32mok\x1b[0m\x1b[?2004h\x1b]0;title\x07\x1b]8;;x\x1b\\\x1b(B!", "ok!"],
    ["old\r\nold\x1b[H\x1b[J\x1b[2;3Hnew", "\n  new"],
    ["abcd\r\x1b[2P\x1b[@x", "xcd"],
    ["a\r\nb\r\nc\x1b[2H\x1b[M\x1b[H\x1bMz\x1b[9H", "z\na\nc"],
    [`${"x".repeat(80)}\r\n${"y".repeat(81)}`, `${"x".repeat(80)}\n${"y".repeat(80)}\ny`],
  ]) {
    assert.equal(shown(written).trimEnd(), seen, JSON.stringify(written));
  }
  assert.equal(shown("line\r\n".repeat(5000)).split("\n").length, 1024);
});

test("any output leaves a screen of the same width, however it is cut into pieces", () => {
  const parts = [..."\r\n\b\t\x07;?078ABCDGHJKLMPXcdfr@]é", "\x1b", "\x1b[", "\x1b[", "\x1b[", "9".repeat(400), "24"];
  for (let seed = 1; seed <= 500; seed++) {
    let state = seed;
    const pieces = Array.from({ length: 400 }, () => parts[(state = (state * 48271) % 2147483647) % parts.length]);
    const rows = shown(...pieces).split("\n");
    assert.ok(rows.length >= 24 && rows.every((row) => row.length <= 80), `seed ${seed}`);
    assert.equal(rows.join("\n"), shown(pieces.join("")), `seed ${seed}`);
  }
});
