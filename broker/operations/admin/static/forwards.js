// The state of each forward.

import { get } from "./api.js";
import { badge, byId, empty, facts, html, render, withCode } from "./dom.js";
import { openDeadLetters } from "./failed-messages.js";
import { count, counted, duration, sentence } from "./format.js";
import { linkTo, withLinks } from "./links.js";
import { absentNodes } from "./nodes.js";
import { missingNotes } from "./table.js";

const LEVELS = { idle: "muted", working: "ok", warning: "warning", failing: "problem" };
const WHEN_FULL = { reject: "refuses publishers", drop_oldest: "drops the oldest messages" };

const filterOf = pattern => pattern.replace(/\{\w+(:path)?\}/g, (_, isPath) => (isPath ? "#" : "+"));

function cell({ column, value }) {
  return html("div", {}, html("span", { class: "muted" }, `${column} `), value ?? html("i", { class: "muted" }, "NULL"));
}

function nodeState({ name, state }) {
  return html("div", {}, linkTo("node", name), " ", badge(state, LEVELS[state]));
}

// Only the facts that apply to this forward.
function results(forward) {
  return Object.fromEntries(Object.entries({
    Skipped: forward.skipped ? `${count(forward.skipped)} with nothing to save` : null,
    "Unfit values": forward.nulls ? `${count(forward.nulls)} left out` : null,
    "Last unfit value": forward.last_null,
    "No value yet": forward.empty_columns.length ? html("span", { class: "warning" }, forward.empty_columns.join(", ")) : null,
    "Last row": forward.last_row.length ? html("div", { class: "mono" }, ...forward.last_row.map(cell)) : null,
    "Last answer": forward.last_answer,
  }).filter(([, value]) => value));
}

function card(forward) {
  const { name, state, last_error: error, dead_letters: dead } = forward;
  const nodeNames = (forward.nodes ?? []).map(node => ({ kind: "node", name: node.name, label: `node '${node.name}'` }));
  return html("div", { key: name, class: "card" },
    html("div", { class: "row heading" }, html("h2", { class: "mono" }, name), badge(state, LEVELS[state])),
    ...forward.problems.map(text => html("p", { class: LEVELS[state] }, withLinks(sentence(text), nodeNames))),
    html("dl", {}, facts({
      Topic: linkTo("topic", filterOf(forward.topic), forward.topic),
      Destination: forward.destination,
      ...(forward.nodes && { Nodes: html("div", {}, ...forward.nodes.map(nodeState)) }),
      Saved: `${count(forward.saved)} since the start`,
      ...results(forward),
      Backlog: [count(forward.backlog), forward.queue && " in ", linkTo("queue", forward.queue)],
      "When full": WHEN_FULL[forward.overflow],
      "Last error": error && html("span", {}, withCode(`${error.text} (${duration(error.seconds_ago)} ago)`)),
    })),
    html("button", { class: dead ? "problem" : "", onclick: () => openDeadLetters(forward.queue, name) }, counted(dead, "dead letter")));
}

// Only a broker with forwards has this page in its menu.
export function show({ forwards }) {
  document.querySelector('nav [href="#forwards"]').hidden = !forwards.length;
}

export async function refresh() {
  const { items, unreachable = [] } = await get("forwards");
  const notes = missingNotes([...new Set([...unreachable, ...absentNodes()])], "its state and counts are left out");
  render(byId("forward-list"), [...notes, ...(items.length ? items.map(card) : [empty("No forward is configured.")])]);
}
