// Queues and streams, with a dialog to trim or delete one, and how far the consumers are behind.

import { onSubmit, performing } from "./actions.js";
import { call, get, pathOf } from "./api.js";
import { LiveDialog } from "./dialog.js";
import { badge, byId, facts, html, link, render } from "./dom.js";
import { openDeadLetters } from "./failed-messages.js";
import { bytes, count, counted, quoted } from "./format.js";
import { PagedTable, onSearch } from "./table.js";

const key = item => item.name;
const name = item => html("div", { class: "mono clip", title: item.name }, item.name);
const lag = item => badge(count(item.lag), item.lag ? "warning" : "ok");
const deadLetters = ({ name, dead_letters }) =>
  dead_letters ? html("button", { class: "link", onclick: () => openDeadLetters(name) }, count(dead_letters)) : null;
const perQueue = content => client => client.subscribed_to.map(cursor => html("div", {}, content(cursor)));

// `kind` is "queue" or "stream".
function logTable(kind, title, emptyText, moreColumns) {
  const search = byId(`${kind}-search`);
  const largest = byId(`${kind}-largest`);
  const logLink = log => link(log.name, () => dialog.open({ kind, name: log.name }, log.name));
  const table = new PagedTable(byId(`${kind}-list`), () => ({
    path: `${kind}s`,
    query: { search: search.value.trim(), order: largest.checked ? "largest" : "oldest" },
    emptyText,
    key,
    columns: [
      [title, logLink, "wrap"],
      ["Messages", log => count(log.messages), "number"],
      ["Size", log => bytes(log.bytes), kind === "queue" ? "number optional" : "number"],
      ["Newest index", log => count(log.indexes.newest), "number optional"],
      ...moreColumns,
    ],
  }));
  onSearch(search, () => table.restart());
  largest.onchange = () => table.restart();
  return table;
}

const queues = logTable("queue", "Queue", "There are no queues. Publish to $queue/NAME to create one.", [
  ["Consumers", queue => count(queue.consumers), "number optional"],
  ["Lag", queue => (queue.consumers ? lag(queue) : null), "number"],
  ["Waiting", queue => (queue.waiting ? count(queue.waiting) : null), "number"],
  ["Dead", deadLetters, "number"],
]);
const streams = logTable("stream", "Topic", "There are no streams. Subscribe to $stream/TOPIC to create one.", []);
const consumers = new PagedTable(byId("consumer-list"), () => ({
  path: "queue-clients",
  emptyText: "No consumer is registered.",
  key,
  columns: [
    ["Consumer", name],
    ["State", client => (client.session ? badge("active", "ok") : badge("offline", "muted"))],
    ["Queue", perQueue(name)],
    ["Acknowledged up to", perQueue(cursor => count(cursor.ack_floor)), "number optional"],
    ["Lag", perQueue(lag), "number"],
  ],
}));

const handlerList = html("div", { id: "handler-list" });
const handlerNote = html("p", { class: "note" }, "Calls are counted since this broker or node started.");
const handlerCard = html("div", { class: "card" }, html("h2", {}, "Handlers"), handlerList, handlerNote);
handlerCard.hidden = true;
byId("queue-list").closest(".card").before(handlerCard);
const meanTime = ({ calls, microseconds }) => (calls ? `${(microseconds / calls / 1000).toFixed(1)} ms` : null);
const handlers = new PagedTable(handlerList, () => ({
  path: "handlers",
  query: { forwards: "false" },
  emptyText: "There are no handlers.",
  key,
  columns: [
    ["Queue", name],
    ["State", handler => (handler.active ? badge("active", "ok") : badge("no worker", "warning")), "optional"],
    ["Calls", handler => count(handler.calls), "number optional"],
    ["Failures", handler => count(handler.failures), "number"],
    ["Mean time", meanTime, "number optional"],
    ["Lag", lag, "number"],
    ["Dead", deadLetters, "number"],
  ],
}));

async function refreshHandlers() {
  await handlers.refresh();
  handlerCard.hidden = !handlerList.querySelector(".mono");
}

const loadLog = ({ kind, name }) => get(pathOf(`${kind}s`, name));

function drawLog({ messages, indexes, epoch, waiting, ...log }) {
  render(byId("log-facts"), facts({
    Messages: count(messages),
    ...(waiting && { "Waiting jobs": count(waiting) }),
    Size: bytes(log.bytes),
    Indexes: messages ? `${count(indexes.oldest)} to ${count(indexes.newest)}` : null,
    Epoch: epoch,
  }));
  byId("log-delete").textContent = `Delete ${dialog.subject.kind}`;
}

const dialog = new LiveDialog(byId("log-dialog"), loadLog, drawLog);

async function trim({ keep }) {
  const { kind, name } = dialog.subject;
  const { messages, indexes, waiting } = await loadLog(dialog.subject);
  const excess = messages - Number(keep);
  if (excess <= 0) return `Nothing was deleted, because the ${kind} has only ${counted(messages, "message")}.`;
  const question = `Delete the oldest ${counted(excess, "message")} of the ${kind} ${quoted(name)}, read or not?`;
  if (!confirm(question)) return "";
  const { deleted } = await call("DELETE", `${pathOf(`${kind}-messages`, name)}?before=${indexes.oldest + excess}`);
  return `Deleted ${counted(deleted, "message")}.${waiting ? ` ${counted(waiting, "waiting job")} will still run.` : ""}`;
}

async function deleteLog() {
  const { kind, name } = dialog.subject;
  const { messages, waiting } = await loadLog(dialog.subject);
  const jobs = kind === "queue" ? ` and ${counted(waiting, "waiting job")}` : "";
  if (!confirm(`Delete the ${kind} ${quoted(name)} with all that it holds? It has ${counted(messages, "message")}${jobs} now.`)) return;
  await call("DELETE", pathOf(`${kind}s`, name));
  dialog.close();
}

export const refresh = () => Promise.all([refreshHandlers(), queues.refresh(), consumers.refresh(), streams.refresh()]);

onSubmit(byId("log-trim"), trim);
byId("log-delete").onclick = performing(deleteLog);
