// Lists the series of the report, and plots the chosen ones. Names from devices are only ever set as text.
"use strict";
(() => {
  const MAX_LISTED = 200;
  const MAX_PLOTS = 24;
  const { series, featured } = JSON.parse(document.getElementById("series").textContent);
  const [search, found, clear, choices, plots] = ["search", "found", "clear", "choices", "plots"].map((id) =>
    document.getElementById(id),
  );
  const figures = new Map(); // by series
  const dark = matchMedia("(prefers-color-scheme: dark)");
  const keyOf = (each) => JSON.stringify([each.rule, each.series, each.field]);
  const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
  const number = (value) => String(Number(value.toPrecision(8)));
  const byName = new Intl.Collator("en", { numeric: true }).compare;
  const sorted = [...series].sort((a, b) => byName(a.series, b.series) || byName(a.field, b.field));
  let drawn = 0;

  function element(tag, text = "", className = "") {
    return Object.assign(document.createElement(tag), { textContent: text, className });
  }

  function draw(each, canvas, line) {
    // Plotly shows text dates as they are, and numbers in the reader's zone.
    const x = each.at.map((at) => new Date(each.start + at).toISOString().slice(0, -1));
    const edge = { x, mode: "lines", line: { width: 0 }, hoverinfo: "skip" };
    const band = each.lows
      ? [{ ...edge, y: each.lows }, { ...edge, y: each.highs, fill: "tonexty", fillcolor: `${color(line)}30` }]
      : [];
    const mean = {
      x,
      y: each.means,
      mode: x.length > 150 ? "lines" : "lines+markers",
      line: { color: color(line), width: 1.5 },
      marker: { size: 4 },
      hovertemplate: "%{x|%Y-%m-%d %H:%M:%S}<br><b>%{y:.10~g}</b><extra></extra>",
    };
    const axis = { gridcolor: color("rule"), zeroline: false, automargin: true };
    const layout = {
      height: 190,
      margin: { l: 48, r: 12, t: 8, b: 36 },
      showlegend: false,
      paper_bgcolor: "rgba(0,0,0,0)",
      plot_bgcolor: "rgba(0,0,0,0)",
      font: { color: color("soft"), family: getComputedStyle(document.body).fontFamily, size: 11 },
      xaxis: { ...axis, type: "date" },
      yaxis: { ...axis },
    };
    Plotly.react(canvas, [...band, mean], layout, { responsive: true, displayModeBar: false });
  }

  function add(each) {
    if (figures.size >= MAX_PLOTS) remove(figures.keys().next().value);
    const figure = element("div", "", "series");
    const canvas = element("div");
    const line = `c${(drawn++ % 6) + 1}`;
    const note = `${each.series} · ${each.count.toLocaleString("en")} values, ${number(each.min)} to ${number(each.max)}`;
    figure.append(element("h3", each.field), element("p", note, "note"), canvas);
    plots.prepend(figure);
    figures.set(each, { figure, canvas, line });
    draw(each, canvas, line);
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
  dark.addEventListener("change", () => figures.forEach(({ canvas, line }, each) => draw(each, canvas, line)));
  const earlier = remembered();
  (earlier.length ? earlier : series.slice(0, featured).reverse()).forEach(add);
  list();
})();
