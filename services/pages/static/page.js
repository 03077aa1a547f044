// Progressive enhancement. Everything here also works without JavaScript, with an extra click or page load.

document.documentElement.classList.add("scripted");

// Patch the node `current` to match `incoming`, changing only what differs. Also used by live.js.
function update(current, incoming) {
  if (current.nodeType !== Node.ELEMENT_NODE) {
    if (current.nodeValue !== incoming.nodeValue) current.nodeValue = incoming.nodeValue;
    return;
  }
  // `data-fixed` pins the order version in a form, because staff may not have noticed the update.
  if (current.hasAttribute("data-keep") || current.hasAttribute("data-fixed")) return;
  for (const name of new Set([...current.getAttributeNames(), ...incoming.getAttributeNames()])) {
    const value = incoming.getAttribute(name);
    if (name === "open" || value === current.getAttribute(name)) continue;
    if (value === null) current.removeAttribute(name);
    else current.setAttribute(name, value);
  }
  // Match children by tag and id.
  const keyOf = (node) => `${node.nodeName}#${node.id ?? ""}`;
  const unused = [...current.childNodes];
  const children = [...incoming.childNodes].map((child) => {
    const index = unused.findIndex((node) => keyOf(node) === keyOf(child));
    if (index < 0) return child;
    const [node] = unused.splice(index, 1);
    update(node, child);
    return node;
  });
  for (const node of unused) node.remove();
  // Avoid moving elements, because a moved element loses focus.
  let next = null;
  for (const node of children.reverse()) {
    const isInPlace = node.parentNode === current && node.nodeType === Node.ELEMENT_NODE &&
      (!next || node.compareDocumentPosition(next) & Node.DOCUMENT_POSITION_FOLLOWING);
    if (!isInPlace && (node.parentNode !== current || node.nextSibling !== next)) current.insertBefore(node, next);
    next = node;
  }
}

// A button with `data-for` recalculates its form. Changing the field that it names does the same
// in the background. A newer request, or submitting the form, aborts the pending one.
let refreshing = null;
const edited = new Set(); // names of the controls edited since that request was sent

async function refresh(form, button) {
  refreshing?.abort();
  const { signal } = (refreshing = new AbortController());
  const body = new URLSearchParams(new FormData(form));
  body.set("then", "update");
  // The checksums are outdated until the response arrives. Without them, every field counts as edited (edits.py).
  if (form.elements.checksums) form.elements.checksums.value = "";
  edited.clear();
  let response, page;
  try {
    response = await fetch(form.getAttribute("action") ?? location.href, { method: "POST", body, signal });
    page = new DOMParser().parseFromString(await response.text(), "text/html");
  } catch {
    if (signal.aborted) return;
  }
  if (!page?.getElementById(form.getAttribute("id"))) {
    // The cart is now empty, or the shop is busy or unreachable. Fall back to a full page load.
    // A token refresh redirects to the same URL, and navigating there would lose the input.
    const hasMoved = response?.redirected && new URL(response.url).pathname !== location.pathname;
    return hasMoved ? location.assign(response.url) : form.requestSubmit(button);
  }
  // Keep the idempotency key. An order may be in flight, and a new key would let the next click place another.
  page.getElementById(form.getAttribute("id")).elements.key.value = body.get("key");
  for (const root of [document, page]) root.getElementById(form.getAttribute("id")).removeAttribute("data-keep");
  page.getElementById("notice")?.classList.add("toast");
  document.getElementById("notice")?.remove();
  for (const id of ["main", "visitor"]) {
    if (document.getElementById(id)) update(document.getElementById(id), page.getElementById(id));
  }
  for (const control of [...form.elements].filter((field) => !edited.has(field.name))) {
    if (control.options) for (const option of control.options) option.selected = option.defaultSelected;
    else if (control.type === "radio") control.checked = control.defaultChecked;
    else if (/text|number/.test(control.type) && control.value === body.get(control.name)) {
      // A field that was once typed in no longer follows its attribute.
      control.value = control.defaultValue;
    }
  }
  document.getElementById("refusal")?.focus();
}

// Convert the selection in a `forms.several` dropdown to checkboxes, and reset the dropdown.
function addChoices(list) {
  const row = list.closest("[data-several]").querySelector(".row");
  for (const option of [...list.options].filter(({ value }) => value && list.value.split(" ").includes(value))) {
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

// Keyboard navigation in a closed dropdown fires `change` for every entry, so wait until it loses focus.
let isTyping = false;
document.addEventListener("pointerdown", () => (isTyping = false));
document.addEventListener("keydown", () => (isTyping = true));
document.addEventListener("focusout", ({ target }) => target.matches("[data-several] select") && addChoices(target));
document.addEventListener("input", ({ target }) => edited.add(target.name));
document.addEventListener("submit", () => refreshing?.abort());
document.addEventListener("change", ({ target }) => {
  if (target.matches("[data-several] select") && !isTyping) addChoices(target);
  const button = [...(target.form?.elements ?? [])].find((field) => field.dataset.for === target.name);
  if (button && target.reportValidity()) refresh(target.form, button);
});

// The header's links leave the checkout as its own buttons do, which keeps the customer's entries.
document.addEventListener("click", (event) => {
  const link = event.target.closest("#visitor a");
  const button = link && document.querySelector(`[data-leaves-for="${link.pathname}"]`);
  if (!button || event.ctrlKey || event.metaKey) return;
  event.preventDefault();
  button.click();
});

// A proxy would reject an oversized upload with its own error page, and only after a long wait.
document.addEventListener("change", ({ target }) => {
  if (target.type !== "file") return;
  const { fileMax, fileError, totalMax, totalError } = target.dataset;
  const sizes = [...target.files].map((file) => file.size);
  const total = sizes.reduce((sum, size) => sum + size, 0);
  target.setCustomValidity(Math.max(...sizes) > fileMax ? fileError : total > totalMax ? totalError : "");
  if (target.validity.customError) target.reportValidity();
});

// Choosing a variant loads its page, so pass the quantity on.
document.addEventListener("input", ({ target }) => {
  if (target.id !== "add-quantity") return;
  for (const link of document.querySelectorAll(".option a")) {
    const query = new URLSearchParams(link.search);
    query.set("quantity", target.value);
    link.search = query;
  }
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
  // Following the link would add a URL fragment, which would steal focus from the next error summary.
  const link = event.target.closest("#refusal a[href^='#']");
  if (link) {
    event.preventDefault();
    document.getElementById(decodeURIComponent(link.hash.slice(1))).focus();
  }
});

// `autofocus` is ignored if the URL has a fragment.
document.addEventListener("DOMContentLoaded", () => document.getElementById("refusal")?.focus());
