// The network of a browser in browser_page.js. Chromium's offline mode leaves WebSockets open, so after `intercept` they pass through here.
'use strict';

class Network {
  /** Each HTTP request as its URL and 0, and each WebSocket message as its first two bytes in hexadecimal and its size. */
  traffic = [];
  #context;
  #sockets = new Set();
  #isOffline = false;
  #isDeaf = false;

  constructor(context) {
    this.#context = context;
  }

  /** Applies to the pages that load afterwards. */
  async intercept() {
    this.#context.on('request', (request) => this.traffic.push([request.url(), 0]));
    await this.#context.routeWebSocket(/./, (socket) => {
      if (this.#isOffline) return socket.close();
      const server = socket.connectToServer();
      const pass = (message, to) => {
        this.traffic.push([message.subarray(0, 2).toString('hex'), message.length]);
        to.send(message);
      };
      this.#sockets.add(socket);
      socket.onMessage((message) => pass(message, server));
      server.onMessage((message) => this.#isDeaf || pass(message, socket));
      for (const [end, other] of [[socket, server], [server, socket]]) end.onClose(() => this.#sockets.delete(socket) && other.close());
      socket.server = server;
    });
  }

  urls() {
    return [...this.#sockets].map((socket) => socket.url());
  }

  /** Drops what servers send over WebSockets, until the next `set`. */
  deafen() {
    this.#isDeaf = true;
  }

  async set(isOnline) {
    this.#isOffline = !isOnline;
    await this.#context.setOffline(!isOnline);
    for (const socket of isOnline ? [] : [...this.#sockets]) {
      this.#sockets.delete(socket);
      await Promise.all([socket.close(), socket.server.close()]);
    }
    this.#isDeaf = false;
  }
}

module.exports = { Network };
