// Refetches the page periodically and patches the DOM, which preserves focus, scroll position and selection.
// Hidden tabs do not poll.

const INTERVAL_MS = 1000;
const TIMEOUT_MS = 10000; // the console itself waits at most three seconds for the nodes

function update(old, fresh) {
  if (old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  const oldChildren = [...old.childNodes], freshChildren = [...fresh.childNodes];
  freshChildren.forEach((child, i) => (oldChildren[i] ? update(oldChildren[i], child) : old.append(child)));
  for (const child of oldChildren.slice(freshChildren.length)) child.remove();
}

async function refresh() {
  const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.redirected) return location.replace(response.url);
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  update(document.getElementById("content"), page.getElementById("content"));
}

for (;;) {
  await new Promise((resolve) => setTimeout(resolve, INTERVAL_MS));
  if (!document.hidden) document.getElementById("lost").hidden = await refresh().then(() => true, () => false);
}
