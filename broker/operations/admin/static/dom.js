// Builds and updates elements. Strings always become text nodes, so a client's text is never parsed as HTML.

export const byId = id => document.getElementById(id);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "onclick") element.onclick = value;
    else if (value !== undefined) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter(child => child != null && child !== false));
  return element;
}

export const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

export const badge = (text, level) => html("span", { class: `badge ${level}` }, text);
export const empty = text => html("p", { class: "empty" }, text);
export const facts = values =>
  Object.entries(values).flatMap(([name, value]) => [html("dt", {}, name), html("dd", {}, value ?? "–")]);

// A quoted name comes from a client, so its backticks mark no command.
const NAME_OR_COMMAND = /(\B'(?:\\.|[^'\\])*'|\B"(?:\\.|[^"\\])*"|`[^`]+`)/;

// Return the parts of a report, with each `command` as code.
export const withCode = text =>
  text.split(NAME_OR_COMMAND).map((part, index) =>
    index % 2 && part.startsWith("`") ? html("code", { class: "mono" }, part.slice(1, -1)) : part);

// Give `parent` these children. Existing nodes are reused, so a refresh keeps focus, selection and scrolling.
export function render(parent, children) {
  const existing = [...parent.childNodes];
  existing.slice(children.length).forEach(node => node.remove());
  children.forEach((wanted, index) => {
    const node = existing[index];
    if (!node) parent.append(wanted);
    else if (node.nodeName !== wanted.nodeName) node.replaceWith(wanted);
    else if (node instanceof Element) update(node, wanted);
    else if (node.data !== wanted.data) node.data = wanted.data;
  });
}

function update(element, wanted) {
  for (const name of element.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) element.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (element.getAttribute(name) !== value) element.setAttribute(name, value);
  }
  element.onclick = wanted.onclick;
  render(element, [...wanted.childNodes]);
}

// Call `action` with the form's values, and show its result or error in the form's <output>.
export function onSubmit(form, action) {
  const output = form.querySelector("output");
  form.onsubmit = async event => {
    event.preventDefault();
    output.value = "";
    try {
      output.value = (await action(Object.fromEntries(new FormData(form)))) ?? "";
      output.className = "ok";
    } catch (error) {
      output.value = error.message;
      output.className = "problem";
    }
  };
}
