// The elements that several views use.

import { h, icon, patch } from "./dom.js";
import { sentence, span } from "./format.js";
import { now } from "./session.js";

/** Runs an action of the user, and reports its failure in a toast. */
export const reporting = (action) => async (event) => {
  try {
    await action(event);
  } catch (error) {
    if (error.name !== "AbortError") toast(sentence(error.message), { tone: "error" });
  }
};

export const button = (label, action, attributes = {}) =>
  h("button.button", { type: "button", onclick: reporting(action), ...attributes }, label);

/** A labeled checkbox. Its input is the result's `control`. */
export const checkbox = (label, attributes = {}) =>
  h("label.check", h("input", { type: "checkbox", ...attributes }), label);

export const badge = ({ label, tone }) => h("span.badge", { class: tone }, label);

export const heading = (title, ...actions) => h("div.heading", h("h1", title), h("div.actions", actions));

export const card = (title, attributes, tools, ...content) =>
  h("section.card", attributes, h("div.card-head", h("h2", title), tools), content);

/** A list of labeled values, from `[label, value]` pairs. */
export const facts = (className, pairs) =>
  h(
    "dl.facts",
    { class: className },
    pairs.filter(Boolean).map(([label, value]) => h("div", h("dt", label), h("dd", value))),
  );

/** Links of which one is current, from `[label, href, isCurrent]`. */
export const segmented = (label, options) =>
  h(
    "nav.segmented",
    { "aria-label": label },
    options.map(([text, href, isCurrent]) => h("a", { href, "aria-current": isCurrent && "true" }, text)),
  );

export function searchBox(label, oninput) {
  const input = h("input", {
    type: "search",
    "aria-label": label,
    placeholder: label,
    spellcheck: "false",
    autocomplete: "off",
    oninput,
  });
  return Object.assign(h("div.search", icon("search"), input), { input });
}

/** A table, which is a list of labeled cells on a phone. A column is its title, with a leading `>` if it is aligned to the right. */
export function table(label, columns, rows) {
  const align = (at) => ({ class: columns[at].startsWith(">") && "number" });
  const head = columns.map((title, at) =>
    h(
      "th",
      { scope: "col", ...align(at) },
      h("span", { class: title.endsWith("Actions") && "unseen" }, title.replace(">", "")),
    ),
  );
  const body = rows.map(({ key, cells }) =>
    h(
      "tr",
      { "data-key": key },
      cells.map((cell, at) => h("td", { ...align(at), "data-label": columns[at].replace(/^>(Actions)?/, "") }, cell)),
    ),
  );
  return h(
    "div.table",
    { role: "region", "aria-label": label, tabindex: 0 },
    h("table", h("thead", h("tr", head)), h("tbody", body)),
  );
}

export const loading = () => h("div.state.loading", { role: "status" }, h("span.spinner"), "Loading…");
export const empty = (symbol, title, ...hint) =>
  h("div.state", icon(symbol), h("strong", title), hint.length > 0 && h("p", hint));

/** Text of the server, in which backticks enclose commands. */
export const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? h("code", part) : part));

export const failed = (error) =>
  h(
    "div.state.failed",
    icon("error"),
    h("strong", error.status === 403 ? "Permission denied" : "Cannot load this"),
    h("p", withCode(sentence(error.message))),
  );

export const notice = (tone, ...content) => h("div.notice", { class: tone }, icon(tone), h("div", content));

/** Says that the data on screen is old, because it could not be refreshed. */
export const outdated = (what, error) =>
  error && notice("warning", `${what} not current. `, withCode(sentence(error.message)));

function relativeText(ms, isAge) {
  const age = now() - ms;
  if (isAge) return span(age);
  return age < -2000 ? `in ${span(-age)}` : age < 2000 ? "just now" : `${span(age)} ago`;
}

/** A relative time, with the exact one on hover. With `isAge`, it is only the duration since then. */
export function time(ms, isAge = false) {
  const date = new Date(ms);
  if (Number.isNaN(date.getTime())) return "unknown";
  const title = date.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "long" });
  return h("time", { datetime: date.toISOString(), title, "data-age": isAge }, relativeText(ms, isAge));
}

export function updateTimes() {
  for (const element of document.querySelectorAll("time")) {
    patch(element, relativeText(Date.parse(element.dateTime), "age" in element.dataset));
  }
}

/** A shell command, with a button that copies it. */
export function command(text, what = "command") {
  const copy = async ({ currentTarget }) => {
    getSelection().selectAllChildren(currentTarget.previousSibling);
    // The clipboard API exists only over HTTPS and on localhost.
    if (!document.execCommand("copy")) await navigator.clipboard.writeText(text);
    toast(`Copied the ${what}`);
  };
  return h(
    "div.command",
    h("code", text),
    button(icon("copy"), copy, { class: "quiet square", "aria-label": `Copy the ${what}` }),
  );
}

/** Reports a result. A toast with an `undo` action or an error stays longer. */
export function toast(text, { tone = "ok", undo } = {}) {
  const element = h("div.toast", { class: tone }, icon(tone), h("span", withCode(text)));
  const dismissing = (action) => () => {
    element.remove();
    return action?.();
  };
  if (undo) element.append(button("Undo", dismissing(undo), { class: "small" }));
  element.append(button(icon("close"), dismissing(), { class: "quiet square small", "aria-label": "Dismiss" }));
  const toasts = document.getElementById("toasts");
  toasts.append(element);
  if (toasts.children.length > 3) toasts.firstChild.remove();
  setTimeout(() => element.remove(), undo || tone === "error" ? 30_000 : 5000);
}

/**
 * Opens a modal dialog, which shows that it is loading until `show` is called. `signal` is aborted once it is closed.
 *
 * `show({ title, body, cancel, actions })` replaces the content. An action is `{ label, tone, run }`. While it runs, the
 * dialog cannot be closed unless the action `isAbortable`. If it throws, the error is shown. Otherwise the dialog
 * closes, unless the action has called `show`.
 */
export function openDialog(title, { isWide = false } = {}) {
  const [closer, element] = [
    new AbortController(),
    h("dialog", { class: isWide && "wide", "aria-labelledby": "dialog-title" }),
  ];
  const close = () => {
    element.close();
    element.remove();
    closer.abort();
    // Restoring the focus does not restore the caret, and fails if the element was disabled or replaced.
    const focused = document.activeElement;
    const target = focused === document.body || focused.disabled ? document.getElementById("view") : focused;
    target.blur();
    target.focus({ preventScroll: true });
  };
  element.onclose = close;
  let messages;

  async function act({ run, isAbortable }, buttons) {
    const shown = messages;
    const setBusy = (isBusy) => {
      for (const one of buttons.slice(isAbortable ? 1 : 0)) one.disabled = isBusy;
      element.oncancel = () => !isBusy || Boolean(isAbortable);
    };
    shown.replaceChildren();
    setBusy(true);
    try {
      await run();
      if (shown === messages) close();
    } catch (error) {
      if (element.open) messages.replaceChildren(notice("error", withCode(sentence(error.message))));
      else if (error.name !== "AbortError") toast(sentence(error.message), { tone: "error" });
    }
    setBusy(false);
    if (shown === messages) buttons[0].focus();
  }

  function show({ body, cancel = "Cancel", actions = [], ...rest }) {
    const buttons = [button(cancel, close)];
    for (const action of actions)
      buttons.push(button(action.label, () => act(action, buttons), { class: action.tone ?? "primary" }));
    messages = h("div.dialog-messages", { role: "alert" });
    const content = h("div.dialog-body", { tabindex: 0 }, body);
    element.replaceChildren(
      h("h2", { id: "dialog-title" }, rest.title ?? title),
      content,
      messages,
      h("div.dialog-actions", buttons),
    );
    const field = content.querySelector("input:not(.optional), select");
    (field ?? buttons[actions.at(-1)?.tone ? 0 : actions.length]).focus();
  }

  /** Shows what `load` returns, or its error. */
  async function prepare(load) {
    try {
      show(await load());
    } catch (error) {
      show({ body: failed(error), cancel: "Close" });
    }
  }

  const progress = (text, value, max) =>
    patch(messages, h("div.progress", h("progress", { value, max, "aria-label": "Progress" }), text));

  document.body.append(element);
  element.showModal();
  show({ body: loading() });
  return { show, prepare, progress, close, signal: closer.signal };
}

/** Asks whether to discard a draft, and calls `discard` if so. */
export function confirmDiscard(discard) {
  openDialog("Discard your changes?").show({
    body: h("p", "Your changes have not been saved."),
    cancel: "Keep editing",
    actions: [{ label: "Discard changes", tone: "danger", run: discard }],
  });
}
