// The state of each bridge, and the messages that it has set aside.

import { call, get } from "./api.js";
import { badge, byId, empty, facts, html, render } from "./dom.js";
import { bytes, count, duration } from "./format.js";
import { PagedTable } from "./table.js";

const dialog = byId("aside-dialog");
const result = byId("aside-result");
let selected; // the name of the bridge in the dialog

const ago = item => `${duration(item.seconds_ago)} ago`;
const messagesPath = () => `bridge-messages/${selected}`;

const actions = {
  async retry(index) {
    const { retried } = await call("POST", `bridge-retries/${selected}`, { index });
    return `Moved ${count(retried)} to the backlog.`;
  },
  async remove(index) {
    if (!confirm(index ? "Delete this message?" : "Delete all messages that this bridge has set aside?")) return "";
    const { deleted } = await call("DELETE", `${messagesPath()}?index=${index}`);
    return `Deleted ${count(deleted)}.`;
  },
  async inspect(index) {
    const [message] = (await get(messagesPath(), { index })).items;
    const { topic, qos, size, encoding, reason, payload } = message;
    render(byId("aside-message"), [
      html("dl", {}, facts({ Topic: topic, QoS: qos, Payload: `${bytes(size)}, ${encoding}`, Reason: reason })),
      html("pre", {}, payload),
    ]);
    byId("aside-message").hidden = false;
    return "";
  },
};

// Return a click handler that shows the action's result or error. Index 0 means all messages.
const perform = (action, index) => async () => {
  byId("aside-message").hidden = true;
  try {
    result.value = await action(index);
    result.className = "ok";
  } catch (error) {
    result.value = error.message;
    result.className = "problem";
  }
  await refresh();
};

const messages = new PagedTable(byId("aside-list"), () => ({
  path: messagesPath(),
  emptyText: "No message is set aside.",
  columns: [
    ["Topic", ({ topic, index }) =>
      html("button", { class: "link mono clip", title: topic, onclick: perform(actions.inspect, index) }, topic)],
    ["Reason", ({ reason }) => html("span", { title: reason }, reason), "optional"],
    ["Set aside", ago, "number optional"],
    ["", ({ index }) => [
      html("button", { onclick: perform(actions.retry, index) }, "Retry"), " ",
      html("button", { class: "danger", onclick: perform(actions.remove, index) }, "Delete"),
    ], "number"],
  ],
}));

async function openDialog(name) {
  selected = name;
  byId("aside-name").textContent = `Set aside by ${name}`;
  byId("aside-message").hidden = true;
  result.value = "";
  await messages.restart();
  dialog.showModal();
}

function card(bridge) {
  const { name, connected, oldest, last_error: error, retries, set_aside: setAside } = bridge;
  const retrying = retries.map(({ topic, reason }) => `${topic}: ${reason}`);
  if (bridge.retrying > retries.length) retrying.push(`and ${count(bridge.retrying - retries.length)} more`);
  return html("div", { class: "card" },
    html("div", { class: "row heading" },
      html("h2", { class: "mono" }, name),
      badge(`${connected ? "connected" : "down"} for ${duration(bridge.state_seconds)}`, connected ? "ok" : "problem")),
    html("dl", {}, facts({
      "Remote broker": bridge.address,
      Backlog: `${count(bridge.queued)} (${bytes(bridge.queued_bytes)})`,
      "Oldest message": oldest && `${oldest.topic}, ${ago(oldest)}`,
      Pace: bridge.pace ? `${count(bridge.pace)} messages a second` : null,
      Retrying: retrying.join("\n") || null,
      "Last error": error && `${error.text} (${ago(error)})`,
      Totals: `${count(bridge.sent)} sent, ${count(bridge.received)} received`,
      Connections: count(bridge.connections),
    })),
    html("button", { class: setAside ? "danger" : "", onclick: () => openDialog(name) }, `${count(setAside)} set aside`));
}

// Only a broker with bridges has this page in its menu.
export function show({ values }) {
  const hasBridges = Object.keys(values).some(name => name.startsWith("bridges/"));
  document.querySelector('nav [href="#bridges"]').hidden = !hasBridges;
}

export async function refresh() {
  const { items } = await get("bridges");
  render(byId("bridge-list"), items.length ? items.map(card) : [empty("No bridge is configured.")]);
  if (dialog.open) await messages.refresh();
}

byId("aside-close").onclick = () => dialog.close();
byId("aside-retry").onclick = perform(actions.retry, 0);
byId("aside-delete").onclick = perform(actions.remove, 0);
