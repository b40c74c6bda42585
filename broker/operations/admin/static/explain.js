// Asks the broker why a client does or does not receive a topic.

import { onSubmit } from "./actions.js";
import { get } from "./api.js";
import { badge, byId, html, render, withCode } from "./dom.js";
import { sentence } from "./format.js";
import { goTo, linkTo, withLinks } from "./links.js";
import { onNode } from "./nodes.js";

const form = byId("explain-form");
const card = byId("explanation");
let question = null; // the values of the form that the card answers

export async function askAbout(clientId) {
  form.elements.client.value = clientId;
  question = null;
  card.hidden = true;
  await goTo("explain");
  form.elements.topic.focus();
}

function findingRow({ level, text, advice }, names) {
  return html("div", { class: "finding" },
    badge(level, level),
    html("div", {}, html("p", {}, withLinks(text, names)), html("p", { class: "muted" }, withCode(advice ?? ""))));
}

function describe({ verdict, summary, findings, names = [], node }, asked) {
  const user = names.find(each => each.kind === "user");
  const subjects = [
    ["Client ", linkTo("client", asked.client)],
    user ? [" of user ", linkTo("user", user.name)] : [],
    [onNode(node)],
    asked.topic ? [", topic ", linkTo("topic", asked.topic)] : [],
  ];
  return [
    html("h2", { class: verdict, "aria-live": "polite" }, summary),
    html("p", { class: "subjects muted" }, ...subjects),
    ...findings.map(finding => findingRow(finding, names)),
  ];
}

export async function refresh() {
  const asked = question;
  if (!asked) return;
  const content = await get("explain", asked).then(answer => describe(answer, asked),
    error => [html("p", { class: "problem" }, sentence(error.message))]);
  if (asked !== question) return;
  render(card, content);
  card.hidden = false;
}

onSubmit(form, values => {
  card.hidden = true;
  question = values;
  return refresh();
});
