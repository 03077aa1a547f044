// Enhances every page. All that it does also works without it, with one more button or a page load.

document.documentElement.classList.add("scripted");

// Changes the element `old` to match `fresh`, and touches only what differs. live.js uses it too.
function update(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  // `data-fixed` is the version of an order that a form is for. Staff may not be looking while the page changes.
  if (old.hasAttribute("data-keep") || old.hasAttribute("data-fixed")) return;
  for (const name of new Set([...old.getAttributeNames(), ...fresh.getAttributeNames()])) {
    const value = fresh.getAttribute(name);
    if (name === "open" || value === old.getAttribute(name)) continue;
    if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
  }
  // Children are the same if they have the same tag and id.
  const kind = (node) => `${node.nodeName}#${node.id ?? ""}`;
  const unused = [...old.childNodes];
  const wanted = [...fresh.childNodes].map((child) => {
    const at = unused.findIndex((node) => kind(node) === kind(child));
    if (at < 0) return child;
    const [node] = unused.splice(at, 1);
    update(node, child);
    return node;
  });
  for (const node of unused) node.remove();
  // Elements stay where they are: one that is moved loses the focus.
  let next = null;
  for (const node of wanted.reverse()) {
    const staysPut = node.parentNode === old && node.nodeType === Node.ELEMENT_NODE &&
      (!next || node.compareDocumentPosition(next) & Node.DOCUMENT_POSITION_FOLLOWING);
    if (!staysPut && (node.parentNode !== old || node.nextSibling !== next)) old.insertBefore(node, next);
    next = node;
  }
}

// A button with `data-for` shows its form again with new figures. A change of the field that it names does the same
// in the background. Only the newest request counts, and submitting the form cancels it.
let refreshing = null;
const edited = new Set(); // the controls that were changed since that request was sent

async function refresh(form, button) {
  refreshing?.abort();
  const { signal } = (refreshing = new AbortController());
  const body = new URLSearchParams(new FormData(form));
  body.set("then", "update");
  edited.clear();
  let response, page;
  try {
    response = await fetch(form.getAttribute("action") ?? location.href, { method: "POST", body, signal });
    page = new DOMParser().parseFromString(await response.text(), "text/html");
  } catch {
    if (signal.aborted) return;
  }
  if (!page?.getElementById(form.getAttribute("id"))) {
    // The cart is empty now, or the shop is busy or unreachable. An ordinary request shows the right page.
    // Renewing the session redirects to the same address, and loading that would lose what was typed.
    const hasMoved = response?.redirected && new URL(response.url).pathname !== location.pathname;
    return hasMoved ? location.assign(response.url) : form.requestSubmit(button);
  }
  // An order may be on its way with this idempotency key. With a new one, the next click would place a second order.
  page.getElementById(form.getAttribute("id")).elements.key.value = body.get("key");
  for (const one of [document, page]) one.getElementById(form.getAttribute("id")).removeAttribute("data-keep");
  page.getElementById("notice")?.classList.add("toast");
  document.getElementById("notice")?.remove();
  for (const id of ["main", "visitor"]) {
    if (document.getElementById(id)) update(document.getElementById(id), page.getElementById(id));
  }
  for (const control of [...form.elements].filter((one) => !edited.has(one.name))) {
    if (control.options) for (const option of control.options) option.selected = option.defaultSelected;
    else if (control.type === "radio") control.checked = control.defaultChecked;
  }
  document.getElementById("refusal")?.focus();
}

// Turns the choice in the list of a `forms.several` field into checkboxes, so that the list is free for the next one.
function addChoices(list) {
  const row = list.closest("[data-several]").querySelector(".row");
  for (const option of [...list.options].filter((one) => one.value && list.value.split(" ").includes(one.value))) {
    const name = `${list.name}:${option.value}`;
    if (!list.form.elements[name]) {
      const label = Object.assign(document.createElement("label"), { className: "check" });
      label.append(Object.assign(document.createElement("input"), { type: "checkbox", name }), option.text);
      row.append(label);
    }
    list.form.elements[name].checked = true;
  }
  list.value = "";
}

// In a closed list, arrows and letters fire `change` for each entry on the way. Such a choice counts only on leaving.
let isTyping = false;
document.addEventListener("pointerdown", () => (isTyping = false));
document.addEventListener("keydown", () => (isTyping = true));
document.addEventListener("focusout", ({ target }) => target.matches("[data-several] select") && addChoices(target));
document.addEventListener("input", ({ target }) => edited.add(target.name));
document.addEventListener("submit", () => refreshing?.abort());
document.addEventListener("change", ({ target }) => {
  if (target.matches("[data-several] select") && !isTyping) addChoices(target);
  const button = [...(target.form?.elements ?? [])].find((one) => one.dataset.for === target.name);
  if (button && target.reportValidity()) refresh(target.form, button);
});

document.addEventListener("click", (event) => {
  const thumbnail = event.target.closest("a[data-large]");
  if (!thumbnail || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  for (const image of document.querySelectorAll(".zoom img, #zoomed img")) {
    Object.assign(image, { src: thumbnail.dataset.large, alt: thumbnail.dataset.alt });
  }
  document.querySelector("#gallery [aria-current]")?.removeAttribute("aria-current");
  thumbnail.setAttribute("aria-current", "true");
});

document.addEventListener("click", (event) => {
  const stepper = event.target.closest("[data-step]");
  if (stepper) {
    const field = stepper.parentElement.querySelector("input");
    field.stepUp(Number(stepper.dataset.step));
    field.dispatchEvent(new Event("change", { bubbles: true }));
  }
  // Following this link would leave a fragment in the address, which takes the focus from the next summary of errors.
  const link = event.target.closest("#refusal a[href^='#']");
  if (link) {
    event.preventDefault();
    document.getElementById(decodeURIComponent(link.hash.slice(1))).focus();
  }
});

// `autofocus` does nothing if the address has a fragment.
document.addEventListener("DOMContentLoaded", () => document.getElementById("refusal")?.focus());
