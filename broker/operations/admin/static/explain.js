// Asks the broker why a client does or does not receive a topic.

import { get } from "./api.js";
import { badge, byId, html, onSubmit, render, withCode } from "./dom.js";

const form = byId("explain-form");
const card = byId("explanation");

export function askAbout(clientId) {
  form.elements.client.value = clientId;
  card.hidden = true;
  location.hash = "explain";
}

function findingRow({ level, text, advice }) {
  return html("div", { class: "finding" },
    badge(level, level),
    html("div", {}, html("p", {}, withCode(text)), html("p", { class: "muted" }, withCode(advice ?? ""))));
}

onSubmit(form, async values => {
  card.hidden = true;
  const { verdict, summary, findings } = await get("explain", values);
  render(card, [html("h2", { class: verdict }, summary), ...findings.map(findingRow)]);
  card.hidden = false;
});
