// Plots rates and latency, lists the series of the report, and plots the chosen ones.
// Names from devices are set as text, or were escaped for plotly by plots.py.
"use strict";
const dark = matchMedia("(prefers-color-scheme: dark)");
const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

// Plotly shows text dates as they are, and numbers in the reader's zone. These dates are in the report's zone.
const offsets = JSON.parse(document.querySelector("main").dataset.offsets);
const offsetAt = (milliseconds) => (offsets.findLast(([start]) => start <= milliseconds) ?? offsets[0])[1];
const dateOf = (milliseconds) => new Date(milliseconds + offsetAt(milliseconds)).toISOString().slice(0, -1);

function plot(canvas, traces, { xaxis, yaxis, ...more }) {
  const axis = { gridcolor: color("rule"), zeroline: false, automargin: true };
  const layout = {
    margin: { l: 64, r: 12, t: 8, b: 36 },
    showlegend: false,
    paper_bgcolor: "rgba(0,0,0,0)",
    plot_bgcolor: "rgba(0,0,0,0)",
    font: { color: color("soft"), family: getComputedStyle(document.body).fontFamily, size: 11 },
    xaxis: { ...axis, type: "date", ...xaxis },
    yaxis: { ...axis, ...yaxis },
    ...more,
  };
  Plotly.react(canvas, traces, layout, { responsive: true, displayModeBar: false, doubleClick: "autosize" });
}

// Return a logarithmic range of whole powers of ten, because plotly omits the unit on ticks between them.
function decades(lines) {
  const exponents = lines.flatMap((line) => line.values.filter(Boolean).map(Math.log10));
  return [Math.floor(Math.min(...exponents)) - 0.05, Math.floor(Math.max(...exponents)) + 1.05];
}

function drawTimeline(canvas) {
  const { moments, stepMilliseconds, lines, summaries } = JSON.parse(canvas.dataset.figure);
  const isStacked = canvas.id === "rates";
  const common = { x: moments.map(dateOf), hovertemplate: "%{text}" };
  const traces = lines.map(({ name, values, texts, color: line }) => ({
    ...common,
    ...(isStacked && { stackgroup: "all", fillcolor: color(line) }),
    name,
    y: values,
    text: texts,
    mode: "lines+markers",
    line: { color: color(line), width: isStacked ? 0 : 2 },
    // A value without neighbours has no line or area, so it needs a marker.
    marker: { size: values.map((_, at) => ((values[at - 1] ?? values[at + 1] ?? null) === null ? 7 : 0)), opacity: 1 },
  }));
  // This invisible trace adds the summary to the hover label.
  traces.push({ ...common, y: lines[0].values, text: summaries, mode: "none", hovertemplate: "%{text}<extra></extra>" });
  const range = [moments[0] - stepMilliseconds / 2, moments.at(-1) + stepMilliseconds / 2].map(dateOf);
  const scale = isStacked
    ? { rangemode: "tozero", tickformat: ",~r", ticksuffix: "/s" }
    : { type: "log", tickformat: "~s", ticksuffix: "s", dtick: 1, range: decades(lines) };
  plot(canvas, traces, {
    hovermode: "x unified",
    hoverlabel: { bgcolor: color("card"), bordercolor: color("rule"), namelength: -1 },
    xaxis: { range, fixedrange: true, hoverformat: "%d %b %H:%M:%S", spikethickness: -1 },
    yaxis: { ...scale, fixedrange: true, ticklabelstandoff: 6 },
  });
}

for (const canvas of document.querySelectorAll(".timeline")) {
  drawTimeline(canvas);
  dark.addEventListener("change", () => drawTimeline(canvas));
}

(() => {
  const MAX_LISTED = 200;
  const MAX_PLOTS = 24;
  const { series, featured } = JSON.parse(document.getElementById("series").textContent) ?? {};
  if (!series) return;
  const [search, found, clear, choices, plots] = ["search", "found", "clear", "choices", "plots"].map((id) =>
    document.getElementById(id),
  );
  const figures = new Map(); // by series
  const keyOf = (each) => JSON.stringify([each.rule, each.series, each.field]);
  const number = (value) => String(Number(value.toPrecision(Math.abs(value) < 1e5 ? 8 : 15)));
  const byName = new Intl.Collator("en", { numeric: true }).compare;
  const sorted = [...series].sort((a, b) => byName(a.series, b.series) || byName(a.field, b.field));
  let drawn = 0;
  let zoomed = null;

  // A line may break after each slash of the text.
  function element(tag, text = "", className = "") {
    const made = Object.assign(document.createElement(tag), { className });
    const [first, ...levels] = text.split("/");
    made.append(first);
    for (const level of levels) made.append("/", document.createElement("wbr"), level);
    return made;
  }

  // Each end keeps four digits, its whole part, and two digits of its distance from the other end.
  function describeRange({ min, max }) {
    const magnitude = (value) => Math.floor(Math.log10(Math.abs(value))) + 1;
    const digits = (end) => Math.max(4, magnitude(end), magnitude(end) - magnitude(max - min) + 2);
    const rounded = (end) => end && Number(end.toPrecision(Math.min(digits(end), 15)));
    return [min, max].map((end) => number(rounded(end))).join(" to ");
  }

  // Plots share the period that the reader chose, or else that of all plotted series.
  // A series that would fill less than half of that gets its own.
  function period(shown) {
    if (zoomed) return [...zoomed];
    const endOf = (each) => each.start + (each.at.at(-1) ?? 0) + (each.bar ?? 0);
    const span = (some) => [Math.min(...some.map((each) => each.start)), Math.max(...some.map(endOf))];
    const shared = span([...figures.keys()]);
    const own = span([shown]);
    const isSqueezed = shown.at.length > 1 && 2 * (own[1] - own[0]) < shared[1] - shared[0];
    const [first, last] = isSqueezed ? own : shared;
    const margin = last > first ? Math.max((last - first) / 30, 2) : 1000;
    return [dateOf(first - margin), dateOf(last + margin)];
  }

  function drawAll() {
    figures.forEach(({ canvas, line }, each) => draw(each, canvas, line));
  }

  function zoom(change) {
    if (change["xaxis.range[0]"]) zoomed = [change["xaxis.range[0]"], change["xaxis.range[1]"]];
    else if (change["xaxis.autorange"]) zoomed = null;
    else return;
    drawAll();
  }

  function draw(each, canvas, line) {
    const x = each.at.map((at) => dateOf(each.start + at));
    const starts = [0, ...(each.gaps ?? [])];
    const stretches = (values) => starts.map((start, index) => values.slice(start, starts[index + 1]));
    const joined = (parts) => parts.flatMap((part) => [...part, null]); // a null interrupts a line
    const outline = (out, back) => joined(stretches(out).map((part, index) => [...part, ...stretches(back)[index].reverse()]));
    const area = { mode: "none", fill: "toself", fillcolor: `${color(line)}30`, hoverinfo: "skip" };
    const band = each.lows ? [{ ...area, x: outline(x, x), y: outline(each.highs, each.lows) }] : [];
    const hasLonePoints = stretches(x).some((part) => part.length === 1);
    const mean = {
      x: joined(stretches(x)),
      y: joined(stretches(each.means)),
      mode: x.length > 150 && !hasLonePoints ? "lines" : "lines+markers",
      line: { color: color(line), width: 1.5 },
      marker: { size: x.length > 150 ? 3 : x.length > 10 ? 4 : 7 },
      hovertemplate: "%{x|%Y-%m-%d %H:%M:%S}<br><b>%{y:.10~g}</b><extra></extra>",
    };
    const bars = { type: "bar", x, y: each.means, offset: 0, width: 0.9 * each.bar, marker: { color: color(line) } };
    const traces = each.bar ? [{ ...bars, hovertemplate: mean.hovertemplate }] : [...band, mean];
    const xaxis = { range: period(each), tickangle: 0, nticks: 4 };
    plot(canvas, traces, { height: 190, margin: { l: 40, r: 12, t: 8, b: 36 }, xaxis, barmode: "relative" });
  }

  function add(each) {
    if (figures.size >= MAX_PLOTS) remove(figures.keys().next().value);
    const figure = element("div", "", "series");
    const canvas = element("div");
    const line = `c${(drawn++ % 6) + 1}`;
    const range = each.count === 1 ? `value, ${number(each.min)}` : `values, ${describeRange(each)}`;
    const sum = each.sum === null ? "partly unknown" : `${number(each.sum ?? 0)} in all`;
    const amount = each.bar ? sum : `${each.count.toLocaleString("en")} ${range}`;
    const note = `${each.series} · ${amount}`;
    figure.append(element("h3", each.field), element("p", note, "note"), canvas);
    const remedy = each.sum === null ? [each.advice, each.line] : [];
    for (const doubt of [...(each.doubts ?? []), each.mismatch, ...remedy]) {
      if (doubt) figure.append(element("p", doubt, "note mismatch"));
    }
    plots.prepend(figure);
    figures.set(each, { figure, canvas, line });
    draw(each, canvas, line);
    canvas.on("plotly_relayout", zoom);
  }

  function remove(each) {
    Plotly.purge(figures.get(each).canvas);
    figures.get(each).figure.remove();
    figures.delete(each);
  }

  // The address keeps the choice, so that it survives reloading a newer report.
  function remember() {
    location.replace(`#${encodeURIComponent(JSON.stringify([...figures.keys()].map(keyOf)))}`);
    for (const box of choices.querySelectorAll("input")) box.checked = figures.has(box.series);
    drawAll();
  }

  function remembered() {
    try {
      const keys = JSON.parse(decodeURIComponent(location.hash.slice(1)));
      return keys.flatMap((key) => series.find((each) => keyOf(each) === key) ?? []);
    } catch {
      return [];
    }
  }

  function choice(each) {
    const box = Object.assign(element("input"), { type: "checkbox", checked: figures.has(each), series: each });
    box.addEventListener("change", () => {
      (box.checked ? add : remove)(each);
      remember();
    });
    const label = element("label");
    const names = element("span");
    names.append(element("b", each.field), element("small", each.series));
    label.append(box, names);
    return label;
  }

  function list() {
    const words = search.value.toLowerCase().split(/\s+/);
    const matches = sorted.filter((each) => {
      const name = `${each.rule} ${each.series} ${each.field}`.toLowerCase();
      return words.every((word) => name.includes(word));
    });
    const more = matches.length > MAX_LISTED ? `, ${MAX_LISTED} listed` : "";
    found.textContent = `${matches.length.toLocaleString("en")} series${more}`;
    choices.replaceChildren(...matches.slice(0, MAX_LISTED).map(choice));
  }

  search.addEventListener("input", list);
  clear.addEventListener("click", () => {
    [...figures.keys()].forEach(remove);
    remember();
  });
  dark.addEventListener("change", drawAll);
  const earlier = remembered();
  (earlier.length ? earlier : series.slice(0, featured).reverse()).forEach(add);
  drawAll();
  list();
})();
