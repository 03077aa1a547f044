// Keeps a page up to date. The server sends the whole page again whenever it changes (live_updates.py).
// `update` of page.js applies only the differences, so the focus, a click in progress, and typed text survive.
// The response to a form has this script too, also if it is not live: see the last lines.

const RETRY_MS = [500, 1000, 2000, 5000];
const NOTICE_MS = 8000; // time to read what a form has done. After that, the next change removes the sentence

const address = location.pathname + location.search;
let source = null;
let timer = 0;
let failures = 0;

// If the visitor may no longer see the page, load it again: the server then asks for a sign-in.
// That would lose what was typed. So a page with a form in use stays, and the server holds the form when it is sent.
async function findOutWhy() {
  const response = await fetch(address, { method: "HEAD" }).catch(() => null);
  const isRefused = response && ([403, 404].includes(response.status) || new URL(response.url).pathname === "/sign-in");
  if (isRefused && !document.querySelector("[data-keep]")) location.replace(address);
  else if (failures > 0) document.body.dataset.stream = "lost";
}

// Only a page that has just loaded passes `shownEvent`. Later streams start with the whole page, because some changes
// have no event, such as a deadline that has passed.
function follow(shownEvent = "") {
  clearTimeout(timer);
  source?.close();
  // A browser has only six connections to a site, so hidden tabs give theirs back.
  if (document.hidden) return;
  const url = new URL(location.href);
  url.searchParams.set("shown_event", shownEvent);
  source = new EventSource(url);
  source.onopen = () => (document.body.dataset.stream = "open");
  source.onmessage = (event) => {
    failures = 0;
    if (performance.now() > NOTICE_MS && !document.querySelector("[data-keep]")) {
      for (const sentence of document.querySelectorAll("#notice, #refusal")) sentence.remove();
    }
    const page = new DOMParser().parseFromString(event.data, "text/html");
    const fields = [...document.querySelectorAll("[data-keep] .field :is(textarea, [type=text])")];
    update(document.getElementById("content"), page.getElementById("content"));
    // If a change has taken a form away, what was typed into it stays below the page, to be copied.
    for (const field of fields.filter((one) => !one.isConnected && one.value !== one.defaultValue)) {
      field.readOnly = true;
      document.getElementById("main").append(field.closest(".field"));
    }
  };
  source.onerror = () => {
    source.close();
    if (failures > 0) findOutWhy();
    timer = setTimeout(follow, RETRY_MS[Math.min(failures++, RETRY_MS.length - 1)]);
  };
}

// A form that somebody uses keeps its text, and also its idempotency key.
for (const type of ["input", "submit"]) {
  document.addEventListener(type, (event) => event.target.closest("form")?.setAttribute("data-keep", ""));
}
// This page may be the response to a form. Then Back would lead to the browser's question whether to send it again.
history.replaceState(null, "", location.href);
if (document.querySelector(".stream-lost")) {
  document.addEventListener("visibilitychange", () => follow());
  follow(document.querySelector("[data-shown-event]")?.dataset.shownEvent);
}
