// The queue's page. It moves to a static URL and keeps the visitor's place in the history entry, so that the proxy or a
// CDN answers both the polls and the reloads.
const data = document.querySelector("main").dataset;
const place = data.place ? JSON.parse(data.place) : history.state;
// People without a chance check rarely, because they are most of a large crowd.
const RECHECK_S = 120;
const RETRY_S = 5;
// A place on a waitlist lapses unless it is renewed. Keep this well below its PLACE_TTL_S.
const RENEW_S = 240;

// Keep in sync with QueueStatus.poll_delay_s.
function pollDelay(status) {
  const ahead = place.number - status.serving;
  const sellOut = Math.max(12, (unitsLeft(status) ?? Infinity) / status.speed);
  return Math.max(1, Math.floor(Math.min(ahead / status.speed, 30 + ahead / 200, 120, sellOut)));
}

function unitsLeft(status) {
  return new Map(Object.entries(status.stock)).get(place.sku);
}

function show() {
  for (const section of document.querySelectorAll("section")) section.hidden = section.id !== place.state;
  for (const link of document.querySelectorAll("a.retry")) link.href = place.url;
  document.getElementById("position").textContent = place.position;
  document.getElementById("scarce").hidden = !place.isScarce;
  for (const text of document.querySelectorAll(".waitlist")) text.hidden = !place.isWaitlist;
  for (const text of document.querySelectorAll(".overload")) text.hidden = place.isWaitlist;
  history.replaceState(place, "", data.path);
  setTimeout(poll, place.due - Date.now());
}

function schedule(seconds) {
  place.due = Date.now() + 1000 * seconds;
  show();
}

function followWaitlist(status) {
  // Only the shop knows what has become of a waitlist that is not published.
  const called = new Map(Object.entries(status.waitlists ?? {})).get(place.sku) ?? Infinity;
  if (called >= place.number || Date.now() - place.since > 1000 * RENEW_S) return location.replace(place.url);
  place.state = unitsLeft(status) === 0 ? "sold-out" : "waiting";
  place.position = Math.min(place.position, place.number - called);
  schedule(place.delay);
}

async function poll() {
  let status;
  try {
    const response = await fetch("/queue/now.json", { credentials: "omit", signal: AbortSignal.timeout?.(10000) });
    // The shop was rolled back to a version without this queue.
    if (response.status === 404) return location.replace(place.product);
    if (!response.ok) return schedule(RETRY_S);
    status = await response.json();
  } catch {
    return schedule(RETRY_S);
  }
  if (place.isWaitlist && place.number) return followWaitlist(status);
  const isSoldOut = unitsLeft(status) === 0;
  if (isSoldOut || (!place.number && status.closed.includes(place.sku))) {
    place.state = isSoldOut ? "sold-out" : "closed";
    return schedule(RECHECK_S);
  }
  // After a restore, the counters may never reach this number.
  const isForgotten = status.serving >= status.issued && Date.now() - place.since > 10000;
  if (status.serving >= place.number || isForgotten) return location.replace(place.url);
  place.state = "waiting";
  place.position = place.number - status.serving;
  place.isScarce = place.position > unitsLeft(status);
  // A cache may return a document from before this ticket, whose speed no longer applies.
  schedule(Math.min(pollDelay(status), status.issued < place.number ? RETRY_S : Infinity));
}

if (!place) {
  location.replace("/");
} else if (data.place) {
  place.since = Date.now();
  schedule(place.delay);
} else {
  show();
  navigator.serviceWorker?.register("/queue/reloads.js", { scope: "/queue/wait.", updateViaCache: "all" });
}
