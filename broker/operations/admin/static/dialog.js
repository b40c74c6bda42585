// Dialogs that follow the broker. The open one is refreshed with the page, and after each action.

import { html } from "./dom.js";
import { sentence } from "./format.js";

let current = null; // the dialog that is open or about to open

export const refreshDialog = () => current?.refresh();
export const closeDialog = () => current?.close();
export const showInDialog = error => current?.showError(error);

export class LiveDialog {
  subject; // what the dialog is about
  #element;
  #load;
  #draw;
  #error = html("p", { class: "problem stale", role: "status", hidden: "" });
  #requests = 0;

  // `load(subject)` asks the broker, and `draw` shows its result. The status 404 means that the subject is gone.
  constructor(element, load, draw = () => {}) {
    this.#element = element;
    this.#load = load;
    this.#draw = draw;
    const close = html("button", { onclick: () => this.close() }, "Close");
    element.querySelector(".heading").append(close);
    element.querySelector(".heading").after(this.#error);
    element.oncancel = () => this.close();
  }

  async open(subject, title) {
    const element = this.#element;
    closeDialog();
    current = this;
    this.subject = subject;
    element.querySelector("h2").textContent = title;
    element.querySelector("output").replaceChildren();
    element.querySelectorAll("form").forEach(form => form.reset());
    element.classList.add("without-subject");
    await this.refresh();
    if (current !== this || this.subject !== subject) return;
    element.showModal();
    element.querySelector(".heading button").focus();
  }

  close() {
    if (current === this) current = null;
    this.#requests++;
    this.#element.close();
  }

  async refresh() {
    const request = ++this.#requests;
    try {
      const result = await this.#load(this.subject);
      if (request !== this.#requests) return;
      this.#error.hidden = true;
      this.#element.classList.remove("without-subject");
      this.#draw(result);
    } catch (error) {
      if (request === this.#requests) this.showError(error);
    }
    this.#keepFocus();
  }

  showError({ message, status }) {
    this.#error.textContent = sentence(message);
    this.#error.hidden = false;
    if (status !== 404) return;
    this.#element.classList.add("without-subject");
    this.#element.querySelector("output").replaceChildren(); // it was about the subject
  }

  // The focused control may have been removed or hidden.
  #keepFocus() {
    const element = this.#element;
    const focused = document.activeElement;
    if (!element.open || (element.contains(focused) && focused.getClientRects().length)) return;
    element.querySelector(".heading button").focus({ preventScroll: true });
  }
}
