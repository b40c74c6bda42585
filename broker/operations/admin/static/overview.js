// Problems, totals, rate charts and drops. The page computes rates from each node's samples of its counters, and adds them up.

import { onSubmit } from "./actions.js";
import { call } from "./api.js";
import { groupLinks, loadCounts } from "./device-groups.js";
import { byId, empty, facts, html, render, svg, withCode } from "./dom.js";
import { bytes, compact, count, duration, sentence } from "./format.js";
import { impliedLinks, linkTo, withLinks } from "./links.js";
import { askEachNode, getFrom, showMissing } from "./nodes.js";

const WINDOWS_SECONDS = [30, 60, 120, 240, 600, 1200, 3600, 7200, 21600, 43200, 86400]; // the charts widen after a start
const HISTORY_SECONDS = 2; // how often the broker takes a sample
const PRESENT_SAMPLES = 3; // the present rate is the mean over these
const CHART = { height: 190, left: 54, top: 8, bottom: 168 };

const sum = (items, valueOf) => items.reduce((total, item) => total + valueOf(item), 0);

let histories = []; // one for each node
let loadedAt = -Infinity; // this node's uptime

// Use the detailed samples if they cover the period.
function samplesOf({ recent, day }, uptime) {
  const seconds = Math.min(uptime, Number(byId("chart-range").value));
  const samples = seconds <= 600 ? recent : day;
  return samples.filter(each => (recent.at(-1) ?? each).uptime - each.uptime <= seconds);
}

// A point has the rate from `age` back to `since` seconds ago.
function ratesOf(samples, counter) {
  const ageOf = sample => samples.at(-1).uptime - sample.uptime;
  return samples.slice(1).map((sample, index) => {
    const previous = samples[index];
    const rate = (sample[counter] - previous[counter]) / (sample.uptime - previous.uptime);
    return { age: ageOf(sample), since: ageOf(previous), rate: Math.max(0, rate) };
  });
}

// The node that has run longest gives the points, and each other node adds its rate at those times.
function rates(counter) {
  const uptime = Math.max(0, ...histories.map(each => each.recent.at(-1)?.uptime ?? 0));
  const series = histories.map(each => ratesOf(samplesOf(each, uptime), counter)).sort((a, b) => b.length - a.length);
  const rateAt = (points, moment) => points.find(({ age, since }) => age <= moment && moment < since)?.rate ?? 0;
  return (series[0] ?? []).map(({ age, since }) => ({ age, rate: sum(series, points => rateAt(points, (age + since) / 2)) }));
}

function presentRate(counter, format) {
  const recent = histories.map(each => each.recent.slice(-PRESENT_SAMPLES)).filter(samples => samples.length > 1);
  return recent.length ? format(sum(recent, samples => ratesOf([samples[0], samples.at(-1)], counter)[0].rate)) : "–";
}

function gridStep(peak) {
  const wanted = Math.max(1, peak / 4);
  const magnitude = 10 ** Math.floor(Math.log10(wanted));
  return magnitude * [1, 2, 3, 5, 10].find(factor => factor * magnitude >= wanted);
}

function drawChart(card, title, counter, format) {
  const series = [["In", rates(`${counter}_received`)], ["Out", rates(`${counter}_sent`)]];
  const all = series.flatMap(([, points]) => points);
  const span = WINDOWS_SECONDS.find(seconds => seconds >= (all[0]?.age ?? 0));
  const step = gridStep(Math.max(0, ...all.map(point => point.rate)));
  const { height, left, top, bottom } = CHART;
  const width = card.clientWidth - 2 * parseFloat(getComputedStyle(card).paddingLeft);
  const x = age => width - (age / span) * (width - left);
  const y = rate => bottom - (rate / (4 * step)) * (bottom - top);

  const grid = [0, 1, 2, 3, 4].map(index => index * step).flatMap(rate => [
    svg("line", { x1: left, x2: width, y1: y(rate), y2: y(rate) }),
    svg("text", { x: left - 8, y: y(rate) + 4, "text-anchor": "end" }, format(rate)),
  ]);
  const times = [[span, "start"], [span / 2, "middle"], [0, "end"]].map(([age, anchor]) =>
    svg("text", { x: x(age), y: height - 4, "text-anchor": anchor }, age ? `${duration(age)} ago` : "now"));
  const lines = series.filter(([, points]) => points.length).map(([name, points]) => {
    const line = points.map(({ age, rate }) => `${x(age)},${y(rate)}`).join(" ");
    return svg("g", { class: name.toLowerCase() },
      svg("polygon", { points: `${x(points[0].age)},${bottom} ${line} ${width},${bottom}` }),
      svg("polyline", { points: line }));
  });
  const legend = [["In", "received"], ["Out", "sent"]].map(([name, direction]) =>
    html("span", { class: `badge ${name.toLowerCase()}` }, `${name} ${presentRate(`${counter}_${direction}`, format)}`));
  const attributes = { class: "chart", viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": title };
  render(card, [
    html("div", { class: "row heading" }, html("h2", { class: "own-line" }, title), legend),
    svg("svg", attributes, grid, times, lines),
  ]);
}

function tile(title, value, detail) {
  return html("div", { class: "card" },
    html("span", { class: "muted" }, title), html("strong", {}, value), html("small", { class: "muted" }, detail));
}

function dropRow(drop, largest) {
  return html("div", { class: "drop" },
    html("span", { class: "mono" }, drop.reason),
    svg("svg", { class: "meter" }, svg("rect", { width: `${(100 * drop.count) / largest}%`, height: "100%" })),
    html("strong", { class: "number" }, count(drop.count)),
    html("small", { class: "muted" }, withCode(drop.cause)));
}

export function countProblems({ problems }) {
  return problems.length === 1 ? "1 problem" : `${problems.length} problems`;
}

function problemRow({ text, page, names }) {
  const link = page ? html("a", { href: `#${page}` }, "Details") : null;
  return html("p", { key: page }, withLinks(`${sentence(text)} `, names), impliedLinks(names), link);
}

function addUpDrops(statuses) {
  const byReason = new Map();
  for (const drop of statuses.flatMap(each => each.drops)) {
    const known = byReason.get(drop.reason);
    byReason.set(drop.reason, known ? { ...known, count: known.count + drop.count } : drop);
  }
  return [...byReason.values()].sort((a, b) => b.count - a.count);
}

async function refreshHistories({ uptime }) {
  if (Math.abs(uptime - loadedAt) < HISTORY_SECONDS) return;
  histories = (await askEachNode(node => getFrom(node, "history"))).answers.map(each => each.answer);
  loadedAt = uptime;
}

export async function refresh(status) {
  byId("problems").hidden = !status.problems.length;
  render(byId("problems"), [html("h2", { class: "warning" }, countProblems(status)), ...status.problems.map(problemRow)]);
  const [{ answers, missing }, devices] = await Promise.all([
    askEachNode(node => (node.is_self ? status : getFrom(node, "status"))),
    loadCounts(),
    refreshHistories(status),
  ]);
  showMissing(byId("overview-missing"), missing, "the figures below leave out its clients and messages");
  render(byId("device-summary"), groupLinks(devices));
  const statuses = answers.map(each => each.answer);
  const total = name => sum(statuses, each => each.values[name]);
  const { values } = status;
  render(byId("tiles"), [
    tile("MQTT clients", count(total("clients/connected")), devices && `${count(devices.offline)} more offline`),
    tile("Subscriptions", count(total("subscriptions/count")), `Retained topics: ${count(values["retained messages/count"])}`),
    tile("Messages received", compact(total("publish/messages/received")),
      `${presentRate("messages_received", compact)} a second now, ${count(total("publish/messages/dropped"))} dropped`),
    tile("Memory budget", bytes(total("store/messages/bytes")), `used of ${bytes(sum(statuses, each => each.memory_limit))}`),
  ]);
  drawChart(byId("message-chart"), "Messages per second", "messages", compact);
  drawChart(byId("byte-chart"), "Bytes per second", "bytes", bytes);
  const drops = addUpDrops(statuses);
  const rows = drops.map(drop => dropRow(drop, drops[0].count));
  render(byId("drops"), rows.length ? rows : [empty("No message has been dropped.")]);
  render(byId("facts-title"), status.node ? [new Text("This node, "), linkTo("node", status.node)] : [new Text("Broker")]);
  render(byId("facts"), facts({
    Version: status.version,
    Uptime: duration(status.uptime),
    Listeners: status.listeners.join("\n"),
    Connections: `${count(values["connections/total"])} since the start, ${count(values["connections/refused"])} refused`,
    Store: status.node ? "NATS JetStream" : values["store/state"] ?? "in memory",
  }));
}

onSubmit(byId("reload"), async () => {
  const { nodes, applied, needs_restart: waiting, notes, warnings } = await call("POST", "reload");
  return [
    nodes ? `Reloaded ${nodes.join(", ")}.` : "Reloaded.",
    applied.length && `Applied: ${applied.join(", ")}.`,
    waiting.length && `Waiting for a restart: ${waiting.join(", ")}.`,
    ...notes.map(sentence),
    ...warnings.map(text => `Warning: ${text}.`),
  ].filter(Boolean).join(" ");
});
