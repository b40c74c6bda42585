// A text area of access rules. It follows the broker until the operator edits it.

const MAX_ROWS = 16;

export const toRules = (text = "") => text.split("\n").map(line => line.trim()).filter(Boolean);

export class RulesField {
  #element;
  #shown = []; // the rules before the edit

  constructor(element) {
    this.#element = element;
  }

  follow(rules) {
    const element = this.#element;
    element.readOnly = document.body.classList.contains("read-only");
    if (element.value !== this.#shown.join("\n")) return;
    this.#shown = rules;
    element.rows = Math.min(MAX_ROWS, rules.length + 2);
    if (element.value !== rules.join("\n")) element.value = rules.join("\n");
  }

  clear() {
    this.#shown = [];
    this.#element.value = "";
  }

  // Pass only the edits to `send`, so that rules survive which others have changed meanwhile.
  async save(send) {
    const text = this.#element.value;
    const wanted = toRules(text);
    const result = await send({
      keep: true,
      rules: wanted.filter(rule => !this.#shown.includes(rule)),
      remove: this.#shown.filter(rule => !wanted.includes(rule)),
    });
    this.#shown = wanted;
    if (this.#element.value === text) this.#element.value = wanted.join("\n");
    return result;
  }
}
