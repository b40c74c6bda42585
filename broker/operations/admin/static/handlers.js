// The handlers on the Queues page, with the state of each worker and where it runs.

import { get } from "./api.js";
import { badge, byId, html, withCode } from "./dom.js";
import { deadLetterLink } from "./failed-messages.js";
import { count, duration } from "./format.js";
import { linkTo } from "./links.js";
import { inCluster, onNode } from "./nodes.js";
import { PagedTable } from "./table.js";

const LEVELS = { active: "ok", held_up: "warning", failing: "problem", no_worker: "warning" };

const stateBadge = ({ state }) => badge(state.replace("_", " "), LEVELS[state]);
const meanTime = ({ calls, microseconds }) => (calls ? `${(microseconds / calls / 1000).toFixed(1)} ms` : null);
const lastError = ({ last_error: error }) => error && `${error.text} (${duration(error.seconds_ago)} ago)`;

function describeWorker(worker, handler) {
  const place = worker.client_id ? [linkTo("client", worker.client_id), ` at ${worker.address}`] : "in the broker's process";
  return html("small", { class: "lines" }, handler.workers.length > 1 && [stateBadge(worker), " "], place, onNode(worker.node));
}

const describeWorkers = handler => handler.workers.map(worker => describeWorker(worker, handler));

function describeState(handler) {
  const isTroubled = handler.state === "failing" || handler.state === "held_up";
  const cause = isTroubled && (lastError(handler) ?? handler.workers.find(worker => worker.problem)?.problem);
  const hasOnePlace = !inCluster && handler.workers.every(worker => !worker.client_id);
  return [
    stateBadge(handler),
    cause && html("small", { class: `lines ${LEVELS[handler.state]}` }, cause),
    ...(hasOnePlace ? [] : describeWorkers(handler)),
  ];
}

const list = new PagedTable(byId("handler-list"), () => ({
  path: "handlers",
  query: { forwards: "false" },
  emptyText: "There are no handlers.",
  key: handler => handler.name,
  columns: [
    ["Queue", handler => linkTo("queue", handler.name), "wrap"],
    ["State", describeState, "wrap"],
    ["Calls", handler => count(handler.calls), "number optional"],
    ["Failures", handler => count(handler.failures), "number optional"],
    ["Mean time", meanTime, "number optional"],
    ["Lag", handler => badge(count(handler.lag), handler.lag ? "warning" : "ok"), "number"],
    ["Dead", deadLetterLink, "number"],
  ],
}));

export async function refreshHandlers() {
  const page = await list.refresh();
  byId("handler-list").parentElement.hidden = !page?.items.length;
}

// Return the facts for the dialog of a queue. Only the queues of handlers and forwards begin with @.
export async function loadHandlerFacts(queue) {
  const { items } = queue.startsWith("@") ? await get("handlers", { search: queue }) : { items: [] };
  const handler = items.find(each => each.name === queue);
  if (!handler) return {};
  const problem = handler.workers.find(worker => worker.problem)?.problem;
  return {
    Handler: stateBadge(handler),
    "Topic filter": linkTo("topic", handler.filter),
    Workers: handler.workers.length ? describeWorkers(handler) : "none",
    Calls: `${count(handler.calls)}, of which ${count(handler.failures)} failed`,
    "Mean time": meanTime(handler),
    ...(handler.last_error && { "Last error": [lastError(handler), onNode(handler.last_error.node)] }),
    ...(problem && { Waiting: withCode(problem) }),
  };
}
