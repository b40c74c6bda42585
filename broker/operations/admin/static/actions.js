// Runs what a button or a form does: once, and with its result or error in the nearest <output>.

import { refreshDialog } from "./dialog.js";
import { withCode } from "./dom.js";

// A result stays on show, so its words must still be true when the broker is back.
const UNANSWERED = "The broker did not answer, so this may not have been done.";

// `action` returns the text to show. Until it has ended, the dialog, form or card of `control` takes no other.
export async function perform(control, action) {
  const scope = control.closest("dialog") ?? control.closest("form, .card");
  if (scope.ariaBusy) return;
  const output = scope.querySelector("output");
  const show = (text, level) => {
    output.replaceChildren(...(text ? withCode(text) : []));
    output.className = level;
  };
  scope.ariaBusy = "true"; // `disabled` would take the focus away
  show("", "");
  try {
    const text = await action();
    show(text, text?.includes("Warning: ") ? "warning" : "ok");
  } catch (error) {
    show(error.isUnanswered ? UNANSWERED : error.message, "problem");
  }
  await refreshDialog();
  scope.ariaBusy = null;
  document.dispatchEvent(new Event("performed"));
}

// Return a click handler.
export const performing = action => event => perform(event.currentTarget, action);

// Call `action` with the form's values.
export function onSubmit(form, action) {
  form.onsubmit = event => {
    event.preventDefault();
    perform(form, () => action(Object.fromEntries(new FormData(form))));
  };
}

// The broker often answers between the two clicks of a double click, and another button may then be under the pointer.
document.addEventListener("click", event => {
  if (event.detail < 2 || !event.target.closest("button:not(.node, .pager *)")) return;
  event.preventDefault();
  event.stopPropagation();
}, { capture: true });

document.addEventListener("keydown", event => {
  if (event.repeat && event.key === "Enter" && !event.target.matches("textarea")) event.preventDefault();
});
