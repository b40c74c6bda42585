// A table that shows one page of an API list.

import { get } from "./api.js";
import { empty, html, render } from "./dom.js";

const PAGE_SIZE = 50;
const TYPING_PAUSE_MS = 200;

export function onSearch(input, action) {
  let timer;
  input.oninput = () => {
    clearTimeout(timer);
    timer = setTimeout(action, TYPING_PAUSE_MS);
  };
}

export class PagedTable {
  #element;
  #source;
  #cursors = [""]; // of each page up to the current one
  #requests = 0;

  // `source()` returns { path, query, columns, emptyText }. A column is [title, item => content, classes].
  constructor(element, source) {
    this.#element = element;
    this.#source = source;
  }

  restart() {
    return this.#goTo([""]);
  }

  #goTo(cursors) {
    this.#cursors = cursors;
    return this.refresh();
  }

  async refresh() {
    const { path, query, columns, emptyText } = this.#source();
    const request = ++this.#requests;
    let content;
    try {
      const page = await get(path, { ...query, limit: PAGE_SIZE, cursor: this.#cursors.at(-1) });
      const note = query?.search ? "Nothing matches the search." : emptyText;
      content = [page.items.length ? table(columns, page.items) : empty(note), ...this.#pager(page.next)];
      for (const name of page.unreachable ?? []) {
        content.push(html("p", { class: "note warning" }, `Node ${name} does not answer, so its entries are missing.`));
      }
    } catch (error) {
      if (error.status === 410) return this.restart();
      content = [empty(error.message)];
    }
    if (request === this.#requests) render(this.#element, content);
  }

  #pager(next) {
    const cursors = this.#cursors;
    if (cursors.length === 1 && !next) return [];
    const button = (text, enabled, target) =>
      html("button", { disabled: enabled ? undefined : "", onclick: () => this.#goTo(target) }, text);
    return [
      html("div", { class: "row pager" },
        html("span", { class: "muted" }, `Page ${cursors.length}`),
        button("Previous", cursors.length > 1, cursors.slice(0, -1)),
        button("Next", next, [...cursors, next])),
    ];
  }
}

export function table(columns, items) {
  const titles = columns.map(([title, , classes]) => html("th", { class: classes }, title));
  const cells = item =>
    columns.map(([, content, classes = ""]) => html("td", { class: `clip ${classes}` }, content(item) ?? "–"));
  return html("div", { class: "scroll" },
    html("table", {},
      html("thead", {}, html("tr", {}, titles)),
      html("tbody", {}, items.map(item => html("tr", {}, cells(item))))));
}
