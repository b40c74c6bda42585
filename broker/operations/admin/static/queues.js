// Queues and streams, with a dialog to trim or delete one, and how far the consumers are behind.

import { onSubmit, performing } from "./actions.js";
import { call, get, pathOf } from "./api.js";
import { LiveDialog } from "./dialog.js";
import { badge, byId, facts, html, render } from "./dom.js";
import { deadLetterLink, openDeadLetters } from "./failed-messages.js";
import { bytes, count, counted, quoted } from "./format.js";
import { loadHandlerFacts, refreshHandlers } from "./handlers.js";
import { linkTo, openers } from "./links.js";
import { inCluster, onNode } from "./nodes.js";
import { PagedTable, onSearch } from "./table.js";

const key = item => item.name;
const lag = item => badge(count(item.lag), item.lag ? "warning" : "ok");

// `kind` is "queue" or "stream".
function logTable(kind, title, emptyText, moreColumns) {
  const search = byId(`${kind}-search`);
  const largest = byId(`${kind}-largest`);
  const table = new PagedTable(byId(`${kind}-list`), () => ({
    path: `${kind}s`,
    query: { search: search.value.trim(), order: largest.checked ? "largest" : "oldest" },
    emptyText,
    key,
    columns: [
      [title, log => linkTo(kind, log.name), "wrap"],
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
  ["Dead", deadLetterLink, "number"],
]);
const streams = logTable("stream", "Topic", "There are no streams. Subscribe to $stream/TOPIC to create one.", []);

// "Subscribed" makes no claim about what the consumer does with its messages. A group may be on several nodes.
function describeSession({ name, session }) {
  if (!session) return badge("offline", "muted");
  const hasOneNode = inCluster && !name.startsWith("$share/");
  return [badge("subscribed", "ok"), hasOneNode && html("small", { class: "lines" }, onNode(session.node))];
}

const describeCursor = cursor =>
  html("div", { class: "cursor" },
    linkTo("queue", cursor.name),
    html("span", { class: "muted optional" }, `acknowledged up to ${count(cursor.ack_floor)}`),
    lag(cursor));

const consumers = new PagedTable(byId("consumer-list"), () => ({
  path: "queue-clients",
  emptyText: "No consumer is registered.",
  key,
  columns: [
    ["Consumer", client => [linkTo("client", client.name), html("div", { class: "narrow" }, describeSession(client))], "wrap"],
    ["State", describeSession, "optional"],
    ["Queues and lag", client => client.subscribed_to.map(describeCursor), "wrap"],
  ],
}));

const loadLog = ({ kind, name }) => get(pathOf(`${kind}s`, name));

async function loadDetails(subject) {
  const [log, handler] = await Promise.all([loadLog(subject), subject.kind === "queue" && loadHandlerFacts(subject.name)]);
  return { ...log, handler };
}

function drawLog({ messages, indexes, epoch, waiting, handler, dead_letters_of: origin, ...log }) {
  render(byId("log-facts"), facts({
    ...(dialog.subject.kind === "stream" && { Topic: linkTo("topic", log.name) }),
    ...handler,
    Messages: count(messages),
    ...(waiting && { "Waiting jobs": count(waiting) }),
    ...(log.dead_letters && { "Dead letters": deadLetterLink(log) }),
    ...(log.consumers && { Consumers: `${count(log.consumers)}, with a lag of up to ${count(log.lag)}` }),
    Size: bytes(log.bytes),
    Indexes: messages ? `${count(indexes.oldest)} to ${count(indexes.newest)}` : null,
    Epoch: epoch,
  }));
  byId("log-origin").hidden = !origin;
  byId("log-origin").onclick = () => openDeadLetters(origin);
  byId("log-delete").textContent = `Delete ${dialog.subject.kind}`;
}

const dialog = new LiveDialog(byId("log-dialog"), loadDetails, drawLog);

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
  const { messages, waiting, dead_letters: dead } = await loadLog(dialog.subject);
  const jobs = kind === "queue" ? ` and ${counted(waiting, "waiting job")}` : "";
  const kept = dead ? ` Its ${counted(dead, "dead letter")} will stay, in the queue whose name ends in ".dead".` : "";
  const question = `Delete the ${kind} ${quoted(name)} with all that it holds?`;
  if (!confirm(`${question} It has ${counted(messages, "message")}${jobs} now.${kept}`)) return;
  await call("DELETE", pathOf(`${kind}s`, name));
  dialog.close();
}

export const refresh = () => Promise.all([refreshHandlers(), queues.refresh(), consumers.refresh(), streams.refresh()]);

for (const kind of ["queue", "stream"]) openers[kind] = name => dialog.open({ kind, name }, name);
onSubmit(byId("log-trim"), trim);
byId("log-delete").onclick = performing(deleteLog);
