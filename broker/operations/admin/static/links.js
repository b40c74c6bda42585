// Makes a link of each name of a client, user, queue, stream, topic or node. The page of that kind opens it.

import { closeDialog } from "./dialog.js";
import { html, link, nameOf, withCode } from "./dom.js";

// These stand for a part of the broker or for a group, and not for a client.
const NO_CLIENT = /^\$(program$|broadcast$|handler\/|share\/)/;
const LOG_FILTER = /^(?:\$share\/[^/]+\/)?(?:\$(queue|stream)\/(?=[^+#,]+$))?(.*)$/s;

export const openers = {}; // by kind, each with a name as its argument

// Resolve once the page is on show, so that the caller can move the focus into it.
export function goTo(page) {
  closeDialog();
  if (location.hash === `#${page}`) return Promise.resolve();
  location.hash = page;
  return new Promise(resolve => window.addEventListener("hashchange", resolve, { once: true }));
}

function open(kind, name) {
  if (kind === "client" && name.startsWith("$bridge/")) return goTo("bridges");
  if (kind !== "topic") return openers[kind](name);
  const [, logKind, rest] = name.match(LOG_FILTER);
  return openers[logKind ?? "topic"](rest);
}

// Return null for a missing name. A topic may be a filter.
export function linkTo(kind, name, label) {
  if (!name) return null;
  return kind === "client" && NO_CLIENT.test(name) ? nameOf(name) : link(name, () => open(kind, name), label);
}

// Return the parts of a report, with a link wherever it has the label of one of the `names`.
export function withLinks(text, names = []) {
  const labelled = names.filter(each => each.label).sort((a, b) => b.label.length - a.label.length);
  return linkLabels(text, labelled);
}

function linkLabels(text, [first, ...others]) {
  if (!first) return withCode(text);
  return splitOutsideCommands(text, first.label).flatMap((part, index) =>
    [...(index ? [linkTo(first.kind, first.name, first.label)] : []), ...linkLabels(part, others)]);
}

// A command must stay whole, so that it can be copied.
function splitOutsideCommands(text, label) {
  const parts = [];
  for (const part of text.split(label)) {
    if (parts.length && /`pybroker [^`]*$/.test(parts.at(-1))) parts.push(parts.pop() + label + part);
    else parts.push(part);
  }
  return parts;
}

// Return links to the `names` that a report only implies.
export const impliedLinks = (names = []) =>
  names.filter(each => !each.label).map(each => html("span", {}, linkTo(each.kind, each.name), " "));
