// The dialog that lists the dead letters of a queue and retries them.

import { call } from "./api.js";
import { byId, html } from "./dom.js";
import { count } from "./format.js";
import { PagedTable } from "./table.js";

const dialog = byId("dead-dialog");
const result = byId("dead-result");
let path;

const text = value => html("div", { class: "mono clip", title: value }, value);

function reason(letter) {
  const cell = html("div", {}, letter.error || letter.reason.replaceAll("_", " "));
  Object.assign(cell.style, { whiteSpace: "normal", overflowWrap: "anywhere", minWidth: "16ch", maxWidth: "40ch" });
  return cell;
}

const letters = new PagedTable(byId("dead-list"), () => ({
  path,
  emptyText: "There are no dead letters.",
  columns: [
    ["Index", letter => count(letter.index), "number"],
    ["Consumer", letter => text(letter.consumer), "optional"],
    ["Reason", reason, "optional"],
    ["Topic", letter => text(letter.topic), "optional"],
    ["Time", letter => new Date(letter.time).toLocaleString(), "optional"],
    ["Payload", letter => text(letter.payload)],
    ["", ({ index, consumer }) => html("button", { onclick: () => retry({ index, consumer }) }, "Retry")],
  ],
}));

async function retry(selection) {
  try {
    const { retried } = await call("POST", path, selection);
    result.value = `Retried ${count(retried)}.`;
  } catch (error) {
    result.value = error.message;
  }
  await letters.restart();
}

export async function openDeadLetters(queue, name = queue) {
  path = `dead-letters/${encodeURIComponent(queue)}`;
  byId("dead-name").textContent = `Dead letters of ${name}`;
  result.value = "";
  await letters.restart();
  dialog.showModal();
}

byId("dead-close").onclick = () => dialog.close();
byId("dead-retry").onclick = () => confirm("Give every dead letter back to its consumer?") && retry({});
