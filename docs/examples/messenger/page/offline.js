// A service worker that lets the page load without a network. The library keeps the chats.

const FILES = ['/', '/app.js', '/style.css', '/icon.svg'];

addEventListener('install', (event) => event.waitUntil(caches.open('page').then((cache) => cache.addAll(FILES))));

addEventListener('fetch', (event) => {
  const path = new URL(event.request.url).pathname;
  if (FILES.includes(path)) event.respondWith(fromNetworkOrCache(event.request, path));
});

async function fromNetworkOrCache(request, path) {
  const cache = await caches.open('page');
  const response = await fetch(request).catch(() => Response.error());
  if (!response.ok) return (await cache.match(path)) ?? response;
  await cache.put(path, response.clone());
  return response;
}
