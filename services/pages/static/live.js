// Live updates. The server resends the whole page whenever it changes (live_updates.py).
// `update` in page.js applies only the differences, which preserves focus, clicks in progress and user input.
// Form responses include this script even if they are not live, for the `replaceState` call below.

const RETRY_MS = [500, 1000, 2000, 5000];
const NOTICE_MS = 8000; // minimum time before an update may remove a flash message

const pageUrl = location.pathname + location.search;
let source = null;
let timer = 0;
let failures = 0;
let submittedForm = null;

// If the visitor has lost access, reload the page so that the server can ask them to sign in.
// Skip this while a form is being edited, to keep its input. The server will hold the form when it is submitted.
async function checkAccess() {
  const response = await fetch(pageUrl, { method: "HEAD" }).catch(() => null);
  const isDenied = response && ([403, 404].includes(response.status) || new URL(response.url).pathname === "/sign-in");
  if (isDenied && !document.querySelector("[data-keep]")) location.replace(pageUrl);
  else if (failures > 0) document.body.dataset.stream = "lost";
}

// Show the events that made an update remove forms in use, followed by their text so that it can be copied.
function reportRemoved(forms, events) {
  const create = (tag, properties) => Object.assign(document.createElement(tag), properties);
  const history = create("ol", { className: "story" });
  for (const event of events) history.appendChild(event.cloneNode(true)).removeAttribute("id");
  const message = create("div", { className: "note bad", role: "alert", tabIndex: -1 });
  message.append(create("strong", { textContent: document.querySelector(".stream-lost").dataset.formGone }), history);
  const inputs = forms.flatMap((form) => [...form.querySelectorAll("[data-keep] .field :is(textarea, input)")]);
  const fields = inputs.filter((input) => input.value).map((input) => {
    input.readOnly = true;
    return Object.assign(input.closest(".field"), { className: "field note" });
  });
  document.getElementById("content").before(message, ...fields);
  message.focus();
}

// Only a page that has just loaded passes `shownEvent`. Later streams start with the whole page, because some changes
// have no event, such as a deadline that has passed.
function connect(shownEvent = "") {
  clearTimeout(timer);
  source?.close();
  // Browsers allow only six connections per host, so hidden tabs release theirs.
  if (document.hidden) return;
  const url = new URL(location.href);
  url.searchParams.set("shown_event", shownEvent);
  source = new EventSource(url);
  source.onopen = () => (document.body.dataset.stream = "open");
  source.onmessage = (event) => {
    failures = 0;
    if (performance.now() > NOTICE_MS && !document.querySelector("[data-keep]")) {
      for (const message of document.querySelectorAll("#notice, #refusal")) message.remove();
    }
    const page = new DOMParser().parseFromString(event.data, "text/html");
    const formsInUse = [...document.querySelectorAll("form[data-keep], details[open] > form")];
    const newEvents = [...page.querySelectorAll("#story li")].filter(({ id }) => !document.getElementById(id));
    update(document.getElementById("content"), page.getElementById("content"));
    const removedForms = formsInUse.filter((form) => !form.isConnected && form !== submittedForm);
    if (removedForms.length) reportRemoved(removedForms, newEvents);
  };
  source.onerror = () => {
    source.close();
    if (failures > 0) checkAccess();
    timer = setTimeout(connect, RETRY_MS[Math.min(failures++, RETRY_MS.length - 1)]);
  };
}

// Exclude forms in use from updates, so that they keep their input and idempotency key.
for (const type of ["input", "submit"]) {
  document.addEventListener(type, (event) => event.target.closest("form")?.setAttribute("data-keep", ""));
}
// A form that is submitted to another tab stays in use.
document.addEventListener("submit", ({ target, submitter }) => (submittedForm = submitter?.formTarget ? null : target));
// If this page is a POST response, stop the browser from offering to resubmit it on Back.
history.replaceState(null, "", location.href);
if (document.querySelector(".stream-lost")) {
  document.addEventListener("visibilitychange", () => connect());
  connect(document.querySelector("[data-shown-event]")?.dataset.shownEvent);
}
