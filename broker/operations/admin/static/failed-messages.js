// The dialog for the dead letters of a queue, and for the messages that a bridge has set aside.

import { performing } from "./actions.js";
import { call, get, pathOf } from "./api.js";
import { LiveDialog } from "./dialog.js";
import { byId, html, render, withCode } from "./dom.js";
import { bytes, count, counted, dateTime, duration, quoted } from "./format.js";
import { linkTo } from "./links.js";
import { PagedTable } from "./table.js";

// A subject has the paths and the words of one kind of message.
let subject;
const wholePayloads = new Map(); // by the key of a message

export function openDeadLetters(queue, owner = queue) {
  return open(`Dead letters of ${owner}`, {
    path: pathOf("dead-letters", queue),
    retryPath: pathOf("dead-letters", queue),
    queue,
    emptyText: "There are no dead letters.",
    describe: number => `${counted(number, "dead letter")} of ${quoted(owner)}`,
    // Only the queues of handlers and forwards begin with @.
    retryWarning: queue.startsWith("@") ? " Newer messages of those topics may have been handled since." : "",
    select: ({ position }) => ({ position }),
    reason: ({ error, reason }) => error.replace(/^Reject: /, "") || reason.replaceAll("_", " "),
    details: ({ consumer, time }) => [dateTime(Date.parse(time) / 1000), linkTo("client", consumer)],
  });
}

export const deadLetterLink = ({ name, dead_letters: number }) =>
  (number ? html("button", { class: "link", title: "Dead letters", onclick: () => openDeadLetters(name) }, count(number)) : null);

export function openSetAside(bridge) {
  return open(`Set aside by ${bridge}`, {
    path: pathOf("bridge-messages", bridge),
    retryPath: pathOf("bridge-retries", bridge),
    emptyText: "No message is set aside.",
    describe: number => `${counted(number, "set-aside message")} of ${quoted(bridge)}`,
    retryWarning: "",
    select: ({ index }) => ({ index }),
    reason: ({ reason }) => reason,
    details: ({ qos, seconds_ago: age }) => [`${duration(age)} ago`, `QoS ${qos}`],
  });
}

function open(title, next) {
  subject = next;
  render(byId("failed-owner"), next.queue ? [new Text("From the queue "), linkTo("queue", next.queue)] : []);
  wholePayloads.clear();
  messages.clear();
  return dialog.open(subject, title);
}

// An index alone is no key, because a queue that was deleted and made again repeats its indexes.
const keyOf = ({ position, index, topic, size, payload }) => position ?? JSON.stringify([index, topic, size, payload]);

async function showWholePayload(message) {
  const { items } = await get(subject.path, subject.select(message));
  wholePayloads.set(keyOf(message), items[0]);
}

async function retry(selection) {
  const { retried } = await call("POST", subject.retryPath, selection);
  return `Sent ${counted(retried, "message")} back for another try. A message that fails again returns to this list.${subject.retryWarning}`;
}

async function retryAll() {
  const { total } = await get(subject.path, { limit: 1 });
  return confirm(`Retry ${subject.describe(total)}?${subject.retryWarning}`) ? retry({}) : "";
}

async function remove(selection, question) {
  if (!confirm(question)) return "";
  const { deleted } = await call("DELETE", `${subject.path}?${new URLSearchParams(selection)}`);
  return `Deleted ${counted(deleted, "message")}.`;
}

function removeOne(message) {
  const details = `the topic ${quoted(message.topic)} and the index ${message.index}`;
  return remove(subject.select(message), `Delete ${subject.describe(1)}, with ${details}?`);
}

// `before` spares the messages that fail while the question is open.
async function removeAll() {
  const { total, end } = await get(subject.path, { limit: 1 });
  return total ? remove({ before: end }, `Delete ${subject.describe(total)}?`) : "";
}

function describeMessage(message) {
  const { payload, truncated, encoding, size } = wholePayloads.get(keyOf(message)) ?? message;
  const format = encoding === "base64" ? `${bytes(size)} of binary data, shown as base64` : bytes(size);
  const details = [`Index ${count(message.index)}`, ...subject.details(message), format].filter(Boolean);
  const button = (text, classes, action) =>
    html("button", { key: text, class: classes, onclick: performing(action) }, text);
  return html("div", { class: "failed" },
    html("div", { class: "mono" }, linkTo("topic", message.topic, message.topic)),
    html("p", { class: "problem" }, withCode(subject.reason(message))),
    html("small", { class: "muted" }, details.flatMap(detail => [" · ", detail]).slice(1)),
    size > 0 && html("pre", {}, truncated ? `${payload}…` : payload),
    html("div", { class: "row" },
      button("Retry", "changes", () => retry(subject.select(message))),
      button("Delete", "danger", () => removeOne(message)),
      truncated && button("Show the whole payload", "link", () => showWholePayload(message))));
}

const messages = new PagedTable(byId("failed-list"), () => ({
  path: subject.path,
  emptyText: subject.emptyText,
  key: keyOf,
  columns: [["Message", describeMessage, "wrap"]],
}));

const dialog = new LiveDialog(byId("failed-dialog"), () => messages.refresh(), page => {
  byId("failed-all").hidden = !page?.total;
  byId("failed-total").textContent = counted(page?.total, "message");
});

byId("failed-retry").onclick = performing(retryAll);
byId("failed-delete").onclick = performing(removeAll);
