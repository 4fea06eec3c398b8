// The dialog of an action: its form, the command that does the same, perhaps a dry run, and the result.

import { explain } from "./api.js";
import { element, say } from "./dom.js";
import { copyable } from "./widgets.js";

function field({ name, label, hint, options, ...attributes }) {
  const all = { id: `field-${name}`, name, "aria-describedby": hint && `hint-${name}`, ...attributes };
  const input = options
    ? element("select", all, Object.entries(options).map(([value, text]) => element("option", { value }, text)))
    : element("input", { autocomplete: "off", spellcheck: "false", autocapitalize: "none", ...all });
  return element("div", { class: "field" },
    element("label", { for: all.id }, label), input, hint && element("small", { id: `hint-${name}`, class: "soft" }, hint));
}

/** Returns the values of the fields that are filled in. */
function read(form) {
  const filled = [...form.elements].filter((input) => input.name && input.value.trim() !== "");
  return Object.fromEntries(filled.map((input) => [input.name, input.type === "number" ? input.valueAsNumber : input.value.trim()]));
}

/**
 * Opens the dialog. `run` takes the values, and returns a text for the page, or elements that replace the form. With `preview`, the
 * action is offered only once that has succeeded for the same values.
 *
 * @param {object} action
 * @param {string} action.title
 * @param {string | false} [action.text]
 * @param {object[]} [action.fields] Each has a name, a label, perhaps a hint or options, and further attributes of its input.
 * @param {string} action.submit The text of the button.
 * @param {boolean} [action.isDangerous]
 * @param {(values: Record<string, any>) => string} [action.command]
 * @param {(values: Record<string, any>) => Promise<any[]>} [action.preview]
 * @param {(values: Record<string, any>) => Promise<string | any[]>} action.run
 */
export function ask({ title, text, fields = [], submit, isDangerous, command, preview, run }) {
  const [line, result, problem] = [element("div"), element("div", { class: "preview", role: "status" }), element("p", { class: "alarm", role: "alert" })];
  const go = element("button", { class: isDangerous ? "danger" : "primary" });
  const cancel = element("button", { type: "button", autofocus: fields.length === 0 && "" }, "Cancel");
  const form = element("form", {},
    text && element("p", {}, text), element("div", { class: "fields" }, fields.map(field)), result, line,
    element("div", { class: "closing" }, problem, element("div", { class: "actions" }, go, cancel)));
  const heading = element("h2", { id: "dialog-title" }, title);
  const dialog = /** @type {HTMLDialogElement} */ (element("dialog", { "aria-labelledby": "dialog-title" }, heading, form));
  let previewed;
  let isBusy = false;

  function update() {
    const values = read(form);
    const isDue = preview && previewed !== JSON.stringify(values);
    if (isDue) result.replaceChildren();
    go.textContent = isBusy ? "Working …" : isDue ? "Dry run" : submit;
    if (command) line.replaceChildren(element("small", { class: "soft" }, "The same in a terminal:"), copyable("the command", command(values)));
    return isDue;
  }

  async function send(values, isDue) {
    if (isDue) {
      result.replaceChildren(...(await preview(values)).filter(Boolean));
      result.scrollIntoView();
      previewed = JSON.stringify(values);
      return;
    }
    const outcome = await run(values);
    document.dispatchEvent(new Event("changed"));
    if (typeof outcome === "string") {
      dialog.close();
      say("notice", outcome);
      return;
    }
    cancel.textContent = "Done";
    form.replaceChildren(...outcome, element("div", { class: "actions" }, cancel));
    form.querySelector("button").focus();
  }

  form.addEventListener("input", update);
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (isBusy) return;
    isBusy = true;
    problem.textContent = "";
    try {
      await send(read(form), update());
    } catch (error) {
      problem.textContent = `${explain(error)}.`;
      // The dialog may have been closed meanwhile.
      if (!dialog.open) say("notice", `${title}: ${problem.textContent}`);
    }
    isBusy = false;
    update();
  });
  cancel.addEventListener("click", () => dialog.close());
  dialog.addEventListener("close", () => {
    dialog.remove();
    if (document.activeElement === document.body) document.getElementById("title").focus();
  });
  update();
  document.body.append(dialog);
  dialog.showModal();
}
