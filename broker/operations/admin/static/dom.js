// Builds and updates elements. Strings always become text nodes, so a client's text is never parsed as HTML.

import { shorten } from "./format.js";

export const byId = id => document.getElementById(id);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "onclick" || name === "key") element[name] = value;
    else if (value !== undefined) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter(child => child != null && child !== false));
  return element;
}

export const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

export const badge = (text, level) => html("span", { class: `badge ${level}` }, text);
export const empty = text => html("p", { class: "empty" }, text);
export const nameOf = name => html("span", { class: "mono", title: name }, shorten(name));
export const link = (name, onclick, label = shorten(name)) =>
  html("button", { type: "button", class: "link mono", title: name, onclick }, label);
export const facts = values =>
  Object.entries(values).flatMap(([name, value]) => [html("dt", {}, name), html("dd", {}, value ?? "–")]);

// Scroll to a card, and let the keyboard continue in it.
export function reveal(card) {
  card.tabIndex = -1;
  card.focus({ preventScroll: true });
  card.scrollIntoView();
}

// A quoted name comes from a client, so its backticks mark no command.
const NAME_OR_COMMAND = /(\B'(?:\\.|[^'\\])*'|\B"(?:\\.|[^"\\])*"|`[^`]+`)/;

// Return the parts of a report, with each `command` as code.
export const withCode = text =>
  text.split(NAME_OR_COMMAND).map((part, index) =>
    index % 2 && part.startsWith("`") ? html("code", { class: "mono" }, part.slice(1, -1)) : part);

// Give `parent` these children. Existing nodes are reused, so a refresh keeps focus, selection and scrolling.
// A child with a `key` reuses the node with that key, wherever it is. The others reuse those without one, in order.
export function render(parent, children) {
  const focused = document.activeElement;
  const row = parent.contains(focused) ? focused.closest("tbody > tr") : null;
  const rows = row ? [...row.parentNode.children] : [];
  renderChildren(parent, children);
  if (row && !focused.isConnected) findSuccessor(focused, row, rows)?.focus({ preventScroll: true });
}

// Return what takes the focus from a control that has left a table: the same control in a row with the same key,
// or else the nearest row. A neighbour's button would let a key press act on something that the user did not choose.
function findSuccessor(control, row, rows) {
  const index = rows.indexOf(row);
  const nearest = [...rows.slice(index), ...rows.slice(0, index).reverse()].filter(each => each.isConnected);
  const buttons = nearest.find(each => each.key === row.key)?.querySelectorAll("button") ?? [];
  return [...buttons].find(each => each.isEqualNode(control)) ?? nearest[0];
}

function renderChildren(parent, children) {
  const unused = new Map();
  for (const node of parent.childNodes) {
    if (!unused.has(node.key)) unused.set(node.key, []);
    unused.get(node.key).push(node);
  }
  const nodes = children.map(wanted => {
    const node = unused.get(wanted.key)?.shift();
    if (node?.nodeName !== wanted.nodeName) return wanted;
    if (node instanceof Element) update(node, wanted);
    else if (node.data !== wanted.data) node.data = wanted.data;
    return node;
  });
  arrange(parent, nodes);
}

// Moving a node takes its focus and selection away, so the others move around the one that is in use.
function arrange(parent, nodes) {
  const kept = new Set(nodes);
  [...parent.childNodes].filter(node => !kept.has(node)).forEach(node => node.remove());
  if (nodes.every((node, index) => node === parent.childNodes[index])) return;
  const holding = target => nodes.find(node => node.parentNode === parent && node.contains(target));
  const inUse = holding(document.activeElement) ?? holding(getSelection().anchorNode);
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next || node === inUse) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function update(element, wanted) {
  for (const name of element.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) element.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (element.getAttribute(name) !== value) element.setAttribute(name, value);
  }
  element.onclick = wanted.onclick;
  renderChildren(element, [...wanted.childNodes]);
}
