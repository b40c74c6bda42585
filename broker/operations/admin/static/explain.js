// Asks the broker why a client does or does not receive a topic.

import { onSubmit } from "./actions.js";
import { get } from "./api.js";
import { badge, byId, html, render, withCode } from "./dom.js";
import { sentence } from "./format.js";

const form = byId("explain-form");
const card = byId("explanation");
let question = null; // the values of the form that the card answers

export function askAbout(clientId) {
  form.elements.client.value = clientId;
  question = null;
  card.hidden = true;
  location.hash = "explain";
}

function findingRow({ level, text, advice }) {
  return html("div", { class: "finding" },
    badge(level, level),
    html("div", {}, html("p", {}, withCode(text)), html("p", { class: "muted" }, withCode(advice ?? ""))));
}

function describe({ verdict, summary, findings }) {
  return [html("h2", { class: verdict, "aria-live": "polite" }, summary), ...findings.map(findingRow)];
}

export async function refresh() {
  const asked = question;
  if (!asked) return;
  const content = await get("explain", asked).then(describe, error => [html("p", { class: "problem" }, sentence(error.message))]);
  if (asked !== question) return;
  render(card, content);
  card.hidden = false;
}

onSubmit(form, values => {
  card.hidden = true;
  question = values;
  return refresh();
});
