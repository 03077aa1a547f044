// A service worker that answers reloads of the queue's page from the browser's cache, which a reload would bypass.
addEventListener("fetch", (event) => {
  if (event.request.mode === "navigate") event.respondWith(fetch(event.request.url));
});
