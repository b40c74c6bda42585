// Connected clients and offline sessions, with a dialog for each.

import { call } from "./api.js";
import { byId, facts, html, onSubmit, render } from "./dom.js";
import { askAbout } from "./explain.js";
import { bytes, count, duration } from "./format.js";
import { inCluster } from "./nodes.js";
import { PagedTable, onSearch } from "./table.js";

const dialog = byId("client-dialog");
const removeForm = byId("client-remove");
let selected;

const link = client =>
  html("button", { class: "link mono clip", onclick: () => openDialog(client) }, client.client_id);

const CONNECTED = {
  path: "clients",
  emptyText: "No client is connected.",
  action: "Disconnect",
  columns: [
    ["Client ID", link],
    ["User", client => client.user_name, "optional"],
    ["Address", client => client.address, "optional"],
    ["Protocol", client => `${client.protocol} · ${client.transport}`, "optional"],
    ["Subscriptions", client => count(client.subscriptions), "number optional"],
    ["In flight", client => count(client.in_flight), "number optional"],
    ["Queued", client => count(client.queued), "number"],
    ["Dropped", client => count(client.dropped), "number"],
  ],
};
const OFFLINE = {
  path: "sessions",
  query: { state: "offline" },
  emptyText: "No session is offline.",
  action: "Delete session",
  columns: [
    ["Client ID", link],
    ["User", session => session.user_name, "optional"],
    ["Subscriptions", session => count(session.subscriptions), "number optional"],
    ["Queued", session => count(session.queued), "number"],
    ["Size", session => bytes(session.message_bytes), "number optional"],
    ["Expires in", session => (session.expires_in === null ? "never" : duration(session.expires_in)), "number"],
  ],
};
const columnsOf = kind => (inCluster ? [...kind.columns, ["Node", client => client.node, "optional"]] : kind.columns);
const kindOf = client => (client.connected === false ? OFFLINE : CONNECTED);

const clients = new PagedTable(byId("client-list"), () => {
  const kind = byId("client-kind").value === "offline" ? OFFLINE : CONNECTED;
  return { ...kind, columns: columnsOf(kind), query: { ...kind.query, search: byId("client-search").value.trim() } };
});
const subscriptions = new PagedTable(byId("subscription-list"), () => ({
  path: "subscriptions",
  query: { client: selected.client_id },
  emptyText: "No MQTT subscriptions.",
  columns: [
    ["Topic filter", each => html("span", { class: "mono", title: each.filter }, each.filter)],
    ["QoS", each => each.qos, "number"],
  ],
}));

async function openDialog(client) {
  selected = client;
  const kind = kindOf(client);
  const values = columnsOf(kind).slice(1).map(([title, content]) => [title, content(client)]);
  byId("client-name").textContent = client.client_id;
  render(byId("client-facts"), facts(Object.fromEntries(values)));
  removeForm.reset();
  removeForm.elements.confirm.textContent = kind.action;
  await subscriptions.restart();
  if (!byId("clients-page").hidden) dialog.showModal();
}

export const refresh = () => clients.refresh();

onSearch(byId("client-search"), () => clients.restart());
byId("client-kind").onchange = () => clients.restart();
byId("client-close").onclick = () => dialog.close();
byId("client-explain").onclick = () => askAbout(selected.client_id);
onSubmit(removeForm, async () => {
  const kind = kindOf(selected);
  if (kind === OFFLINE && !confirm("Delete this session with its subscriptions and queued messages?")) return;
  await call("DELETE", `${kind.path}/${encodeURIComponent(selected.client_id)}`);
  dialog.close();
  await refresh();
});
