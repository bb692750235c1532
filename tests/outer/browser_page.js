// A page in a headless browser, steered by lines of JSON: a command and what it needs, by the names that a screen reader would say. Each is answered
// by one line: null, or what was asked for, or what went wrong. Names are looked for inside `scope`, or in an open dialog.
'use strict';

const { X509Certificate, createHash } = require('crypto');
const { readFile } = require('fs/promises');
const readline = require('readline');
const { chromium } = require('playwright-core');
const { Network } = require('./browser_network.js');

const WITHIN_MS = 15_000;

async function main([url, scope, certificate, scale]) {
  const key = certificate && new X509Certificate(await readFile(certificate)).publicKey.export({ type: 'spki', format: 'der' });
  const trust = key ? [`--ignore-certificate-errors-spki-list=${createHash('sha256').update(key).digest('base64')}`] : [];
  // As root there is no sandbox.
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM || '/usr/bin/chromium', args: ['--no-sandbox', '--disable-dev-shm-usage', ...trust] });
  const context = await browser.newContext({ viewport: { width: 1280, height: 860 }, deviceScaleFactor: Number(scale ?? 1) });
  context.setDefaultTimeout(WITHIN_MS);
  const errors = [];
  context.on('weberror', (error) => errors.push(String(error.error())));
  // What the Content-Security-Policy refuses is told there, too. A failed request is told by the page itself.
  context.on('console', (message) => message.type() === 'error' && !message.text().startsWith('Failed to load resource') && errors.push(message.text()));
  // A dialog of the browser's own would be markup that came to life.
  context.on('dialog', (dialog) => errors.push(`${dialog.type()}: ${dialog.message()}`) && dialog.dismiss());

  // A script that does not load leaves an empty page and no error.
  const unanswered = [];
  context.on('requestfailed', (request) => unanswered.push(`${request.url()} ${request.failure().errorText}`));

  const forbidden = [];
  context.on('response', (response) => response.status() === 403 && forbidden.push(response.url()));

  const requests = [];
  context.on('request', (request) => request.method() === 'GET' || requests.push(`${request.method()} ${new URL(request.url()).pathname}`));

  let page = await context.newPage();
  let frozen;
  const network = new Network(context);
  const inside = () => page.locator('dialog[open]').or(page.locator(scope)).last();
  const commands = {
    open: (view) => page.goto(`${url}#/${view}`),
    press: (name) => inside().getByRole('button', { name, exact: true }).click(),
    follow: (name) => page.getByRole('link', { name, exact: true }).click(),
    fill: (label, text) => inside().getByLabel(label, { exact: true }).fill(text),
    choose: (label, text) => inside().getByLabel(label, { exact: true }).selectOption({ label: text }),
    see: (text) => inside().getByText(text).first().waitFor(),
    rows: (count) => page.waitForFunction((wanted) => document.querySelectorAll('main tbody tr').length === wanted, count),
    text: () => page.locator(scope).innerText(),
    key: (name) => page.keyboard.press(name),
    type: (text) => page.keyboard.type(text),
    focused: () => page.evaluate(() => document.activeElement.getAttribute('aria-label') ?? document.activeElement.textContent),
    reload: () => page.reload(),
    network: async (isThere) => {
      await network.set(isThere);
      // On a machine without a network, the browser tells the page nothing.
      for (const tab of context.pages()) await tab.evaluate((name) => window.dispatchEvent(new Event(name)), isThere ? 'online' : 'offline');
    },
    intercept: () => network.intercept(),
    deafen: () => network.deafen(),
    traffic: () => network.traffic.splice(0),
    sockets: () => network.urls(),
    tab: async (index) => (page = context.pages()[index] ?? (await context.newPage())),
    // The browser never freezes a tab that Playwright shows, so the debugger stops its tasks instead.
    freeze: async () => {
      frozen = await context.newCDPSession(page);
      await frozen.send('Debugger.enable');
      const paused = new Promise((resolve) => frozen.once('Debugger.paused', resolve));
      // This fails if the browser ends first.
      frozen.send('Runtime.evaluate', { expression: 'debugger' }).catch(() => {});
      await paused;
    },
    wake: () => frozen.send('Debugger.resume'),
    closeTab: (index) => context.pages()[index].close(),
    evaluate: (script) => page.evaluate(script),
    // As an input method does: the text is in the field, but not final.
    compose: async (text) => (await context.newCDPSession(page)).send('Input.imeSetComposition', { text, selectionStart: text.length, selectionEnd: text.length }),
    insert: (text) => page.keyboard.insertText(text),
    // The requests other than GET since the last call.
    requests: () => requests.splice(0),
    failOnce: (pattern) => page.route(pattern, (route) => route.abort(), { times: 1 }),
    fail: (pattern) => context.route(pattern, (route) => route.abort()),
    stopFailing: (pattern) => context.unroute(pattern),
    forgetCookies: () => context.clearCookies(),
    dark: () => page.emulateMedia({ colorScheme: 'dark' }),
    picture: (path) => page.screenshot({ path }),
    // Puts pictures of this browser side by side, each in a frame.
    collage: async (parts, path) => {
      const images = await Promise.all(parts.map(async (part) => `<img srcset="data:image/png;base64,${await readFile(part, 'base64')} ${scale ?? 1}x">`));
      const sheet = await context.newPage();
      await sheet.setContent(`<style>div { display: flex; gap: 24px; width: max-content; } img { border: 1px solid #a5adbb; border-radius: 14px; }</style><div>${images.join('')}</div>`);
      await sheet.locator('div').screenshot({ path, omitBackground: true });
      await sheet.close();
    },
    resize: (width, height = 800) => page.setViewportSize({ width, height }),
    width: () => page.evaluate(() => document.documentElement.scrollWidth),
    lines: (selector) => page.locator(selector).allInnerTexts(),
    count: (selector) => page.locator(selector).count(),
    errors: () => errors,
    forbidden: () => forbidden,
    click: (selector) => page.locator(selector).click(),
    doubleClick: (selector) => page.locator(selector).dblclick(),
    tick: (label) => inside().getByLabel(label, { exact: true }).check(),
    value: (label) => inside().getByLabel(label, { exact: true }).inputValue(),
    attribute: (selector, name) => page.locator(selector).getAttribute(name),
    contents: (selector) => page.locator(selector).allTextContents(),
    markup: () => page.evaluate(() => document.documentElement.outerHTML + JSON.stringify([location.href, sessionStorage, localStorage])),
    download: async (name) => {
      const [download] = await Promise.all([page.waitForEvent('download'), commands.press(name)]);
      return readFile(await download.path(), 'utf8');
    },
  };
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [name, ...given] = JSON.parse(line);
    let answer;
    try {
      const value = await commands[name](...given);
      answer = { value: ['string', 'number'].includes(typeof value) || Array.isArray(value) ? value : null };
    } catch (error) {
      const causes = `errors of the page: ${JSON.stringify(errors)}; last failed requests: ${JSON.stringify(unanswered.slice(-3))}`;
      answer = { error: `${error.message.split('\n')[0]}; ${causes}; it shows: ${await page.locator('body').innerText()}` };
    }
    process.stdout.write(`${JSON.stringify(answer)}\n`);
  }
  await browser.close();
}

main(process.argv.slice(2)).catch((error) => {
  process.stderr.write(`${error}\n`);
  process.exit(1);
});
