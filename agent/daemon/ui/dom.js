// DOM helpers, and formatting of times and sizes. Strings always become text nodes, never markup.

/** @typedef {Node | string | number | false | null | undefined} Leaf */
/** @typedef {Leaf | (Leaf | Leaf[])[]} Child */

/**
 * Creates an element. Children that are false, null or empty are omitted.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {string | Record<string, string>} attributes its classes, or all its attributes
 * @param {Child[]} children
 */
export function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(typeof attributes === "string" ? { class: attributes } : attributes)) {
    if (value) setAttribute(element, name, value);
  }
  for (const child of children.flat(2)) {
    if (child || child === 0) element.append(child instanceof Node ? child : String(child));
  }
  return element;
}

/** @param {HTMLElement} element @param {string} name @param {string} value */
function setAttribute(element, name, value) {
  // The Content Security Policy blocks style attributes, but allows the CSSOM.
  if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value);
}

/**
 * Sets an element's children, changing only what differs, to preserve focus, selection and screen reader position.
 * @param {HTMLElement} element @param {Child[]} children
 */
export function update(element, ...children) {
  adopt(element, h("div", "", ...children));
}

/** @param {HTMLElement} shown @param {HTMLElement} wanted */
function adopt(shown, wanted) {
  const [before, now] = [[...shown.childNodes], [...wanted.childNodes]];
  before.slice(now.length).forEach((node) => node.remove());
  now.forEach((node, place) => {
    const old = before[place];
    if (!old) return shown.append(node);
    if (old.isEqualNode(node)) return;
    if (!(old instanceof HTMLElement && node instanceof HTMLElement) || old.tagName !== node.tagName)
      return old.replaceWith(node);
    for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of node.attributes) setAttribute(old, name, value);
    adopt(old, node);
  });
}

/**
 * Runs `change`, and keeps `box` scrolled to the bottom if it was before.
 * @param {HTMLElement} box @param {() => void} change
 */
export function keepingEnd(box, change) {
  const isAtEnd = box.scrollTop + box.clientHeight >= box.scrollHeight - 8;
  change();
  if (isAtEnd) box.scrollTop = box.scrollHeight;
}

/** @param {string} title @param {string} tone @param {Child[]} children */
export const panel = (title, tone, ...children) =>
  h("section", { class: `panel ${tone}`, "aria-label": title }, h("h2", "", title), ...children);

/** @param {string} tone @param {string} text */
export const badge = (tone, text) => h("span", `badge ${tone}`, text);

/** @param {Child[]} items */
export const lines = (items) =>
  h(
    "ul",
    "lines",
    items.map((item) => h("li", "", item)),
  );

/** @param {number} part from 0 to 1 @param {string} tone */
export const bar = (part, tone = "") =>
  h("span", { class: `bar ${tone}`, style: `--part: ${Math.round(part * 100)}%;` });

/** Renders a description list, omitting terms without a value. @param {Record<string, Child>} all */
export function facts(all) {
  const given = Object.entries(all).filter(([, value]) => value || value === 0);
  return h(
    "dl",
    "",
    given.map(([term, value]) => [h("dt", "", term), h("dd", "", value)]),
  );
}

/** @param {number} number @param {string} thing */
export const count = (number, thing) => `${number} ${thing}${number === 1 ? "" : "s"}`;

/** @param {number} mib */
export const size = (mib) => (mib < 1024 ? `${Math.round(mib)} MiB` : `${Number((mib / 1024).toFixed(1))} GiB`);

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86400)} days`;
}

/** Renders a Unix time in milliseconds as local time, with the date unless it is today. @param {number} at */
export function moment(at) {
  const date = new Date(at);
  const day = date.toDateString() === new Date().toDateString() ? "" : date.toDateString().slice(4, 11);
  return h("time", { title: date.toUTCString() }, day + date.toTimeString().slice(0, 8));
}
