// Forms that are described by a list of fields.
//
// A field is `{ name, label, type, hint, required, placeholder, options, unset, half, when(texts) }`. `type` is a key of
// `TYPES`. An empty field has the value null, and `unset` says what that means. `when` hides the field unless it holds.
import { dateTime, durations, number, sentence, size, sizes } from "../lib/format.js";
import { html, useId, useState } from "../lib/preact.js";
import { Notice, Prose } from "./basics.js";

const same = (value) => value;
const lines = (text) =>
  text
    .split("\n")
    .map((line) => line.trim())
    .filter(Boolean);

/** How each type of field turns a value into the state of its control, and back. `parse` returns NaN for bad input. */
const TYPES = {
  text: { write: same, parse: same },
  password: { write: same, parse: same },
  code: { write: same, parse: same },
  select: { write: same, parse: same },
  lines: { write: (values) => values.join("\n"), parse: lines },
  checkbox: { write: same, parse: same, blank: false },
  checkboxes: { write: same, parse: same, blank: [] },
  number: {
    write: String,
    parse: (text) => (/^\d[\d,]*$/.test(text.trim()) ? Number(text.replaceAll(",", "")) : NaN),
    expected: "a whole number",
  },
  duration: {
    write: durations.write,
    parse: (text) => durations.parse(text.trim()),
    expected: "a duration such as 500ms, 30s, 5m, 2h or 7d",
  },
  size: {
    write: sizes.write,
    parse: (text) => sizes.parse(text.trim()),
    expected: "a size such as 512 KiB, 64 MiB or 2 GiB",
  },
  instant: {
    write: (instant) => dateTime(instant).replace(" ", "T"),
    parse: (text) => new Date(text).toJSON() ?? NaN,
    expected: "a date and a time",
  },
};

const typeOf = (field) => TYPES[field.type ?? "text"];

/** A field's value as a reader sees it. */
export function describe(field, value) {
  if (value == null) return html`<span class="muted">${field.unset}</span>`;
  if (field.type === "checkbox") return value ? "Yes" : "No";
  if (field.type === "number") return number(value);
  if (field.type === "size") return size(value);
  return field.options?.[value] ?? typeOf(field).write(value);
}

function read(field, text) {
  const value = text === "" ? null : typeOf(field).parse(text);
  if (Number.isNaN(value)) throw new Error(`${field.label} must be ${typeOf(field).expected}`);
  return value;
}

function Field({ field, text, onChange }) {
  const id = useId();
  const { type = "text", label, hint, required, options } = field;
  const help = hint && html`<p class="hint" id="${id}-hint">${hint}</p>`;
  const common = { id, name: field.name, required, "aria-describedby": hint && `${id}-hint` };
  if (type === "checkbox") {
    return html`
      <div class="field">
        <label class="check">
          <input type="checkbox" ...${common} checked=${text} onChange=${(event) => onChange(event.target.checked)} />
          ${label}
        </label>
        ${help}
      </div>`;
  }
  if (type === "checkboxes") {
    const toggle = (option) =>
      onChange(text.includes(option) ? text.filter((other) => other !== option) : [...text, option]);
    return html`
      <fieldset class="field">
        <legend>${label}</legend>
        <div class="checks">
          ${options.map((option) => html`
            <label class="check">
              <input type="checkbox" checked=${text.includes(option)} onChange=${() => toggle(option)} />${option}
            </label>`)}
        </div>
        ${help}
      </fieldset>`;
  }
  const edited = { ...common, value: text, onInput: (event) => onChange(event.target.value) };
  const typed = {
    ...edited,
    placeholder: field.placeholder ?? field.unset,
    spellcheck: false,
    autocapitalize: "off",
    autocomplete: field.autocomplete ?? "off",
  };
  let control;
  if (type === "select") {
    control = html`
      <select ...${edited}>
        ${Object.entries(options).map(([value, text]) => html`<option value=${value}>${text}</option>`)}
      </select>`;
  } else if (type === "code" || type === "lines") {
    control = html`<textarea rows=${field.rows ?? 3} ...${typed} />`;
  } else if (type === "instant") {
    control = html`<input type="datetime-local" step="1" ...${edited} />`;
  } else {
    control = html`<input type=${type === "password" ? type : "text"} ...${typed} />`;
  }
  return html`<div class="field ${field.half ? "half" : ""}"><label for=${id}>${label}</label>${control}${help}</div>`;
}

/**
 * Calls `onSubmit(values, changes)` and shows what it throws. `changes` has the values that differ from `initial`.
 * `buttons(isBusy)` renders the buttons, and the children come before the fields. Fields marked `advanced` are folded away.
 */
export function Form({ fields, initial = {}, onSubmit, onPreview, buttons, children }) {
  const initialText = (field) =>
    initial[field.name] == null ? (typeOf(field).blank ?? "") : typeOf(field).write(initial[field.name]);
  const [edits, setEdits] = useState({});
  const [{ isBusy, error, preview }, setStatus] = useState({});
  const texts = Object.fromEntries(fields.map((field) => [field.name, edits[field.name] ?? initialText(field)]));
  const shown = fields.filter((field) => field.when?.(texts) ?? true);

  async function run(event, handler) {
    event.preventDefault();
    if (isBusy) return;
    setStatus({ isBusy: true });
    try {
      const valuesOf = (some) => Object.fromEntries(some.map((field) => [field.name, read(field, texts[field.name])]));
      const result = await handler(valuesOf(shown), valuesOf(shown.filter((field) => texts[field.name] !== initialText(field))));
      setStatus(handler === onPreview ? { preview: { view: result, edits } } : {});
    } catch (error) {
      setStatus({ error });
    }
  }

  const render = (some) =>
    some.length > 0 &&
    html`
    <div class="fields">
      ${some.map((field) => html`
        <${Field} key=${field.name} field=${field} text=${texts[field.name]}
          onChange=${(text) => setEdits((edits) => ({ ...edits, [field.name]: text }))} />`)}
    </div>`;
  const advanced = shown.filter((field) => field.advanced);
  return html`
    <form class="form" onSubmit=${(event) => run(event, onSubmit ?? onPreview)} aria-busy=${Boolean(isBusy)}>
      ${children}
      ${render(shown.filter((field) => !field.advanced))}
      ${advanced.length > 0 && html`<details><summary>More options</summary>${render(advanced)}</details>`}
      ${error && html`<${Notice} tone="bad" role="alert"><${Prose} text=${explain(error)} /><//>`}
      ${preview?.edits === edits && preview.view}
      <div class="actions">${buttons(isBusy, (event) => run(event, onPreview))}</div>
    </form>`;
}

/** Says why a change failed, and whether it may have happened anyway. */
export function explain(error) {
  return `${sentence(error.message)}${error.outcome === "unknown" ? " The request may have taken effect anyway." : ""}`;
}
