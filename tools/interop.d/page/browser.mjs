// Headless Chromium, and the checks that apply to every state of the console.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import puppeteer from "puppeteer-core";

// The limit of every wait, in milliseconds. A browser can be very slow on a busy machine.
export const TIMEOUT = 120_000;

// If this were parsed as HTML, the page would have an element with the class `injected`.
export const HTML = "<img class=injected src=x onerror=alert(1)>";

export const DESKTOP = { width: 1280, height: 900 };
export const PHONE = { width: 360, height: 760 };
const NARROW_PHONE = { ...PHONE, width: 320 };

// No tab on a phone is longer than this, in pixels, except in the large cluster.
const PHONE_HEIGHT_MAX = 2 * PHONE.height;

export function launch(executablePath) {
  return puppeteer.launch({
    executablePath,
    timeout: TIMEOUT,
    args: [
      // Chromium does not start as root with it.
      ...(process.getuid() === 0 ? ["--no-sandbox"] : []),
      "--disable-dev-shm-usage",
      "--disable-gpu",
      // The browser must request nothing but the page.
      "--no-first-run",
      "--disable-quic",
      "--disable-sync",
      "--disable-component-update",
      "--disable-background-networking",
      "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1 , EXCLUDE node-?",
      "--no-proxy-server",
    ],
  });
}

// Calls `read` until `holds` accepts its result.
export async function until(what, read, holds = Boolean) {
  const deadline = Date.now() + TIMEOUT;
  for (;;) {
    const value = await read();
    if (holds(value)) return value;
    assert.ok(Date.now() < deadline, `timed out waiting for ${what}; last seen: ${JSON.stringify(value)}`);
    await sleep(100);
  }
}

// One window with the console.
export class ConsoleWindow {
  #complaints = [];
  #screenshots;

  // `screenshots` is the directory for screenshots, or empty for none. `language` replaces the browser's.
  static async open(browser, url, screenshots, language) {
    const window = new ConsoleWindow();
    const page = await (await browser.createBrowserContext()).newPage();
    const complain = (text) => window.#complaints.push(text);
    const isData = (address) => /\/(console|history|keys)\.json$/.test(address ?? "");
    // Requests for data fail while a metaserver is down.
    page.on("console", (message) => isData(message.location().url) || complain(message.text()));
    page.on("pageerror", (error) => complain(String(error)));
    page.on("request", (request) => request.url().startsWith(url.split("#")[0]) || complain(`outside request: ${request.url()}`));
    const setLanguage = (value) => void Object.defineProperty(Navigator.prototype, "language", { get: () => value });
    if (language) await page.evaluateOnNewDocument(setLanguage, language);
    page.setDefaultTimeout(TIMEOUT);
    window.page = page;
    window.#screenshots = screenshots;
    await window.resize(DESKTOP, "light");
    window.response = await page.goto(url, { waitUntil: "domcontentloaded" });
    return window;
  }

  async resize(viewport, scheme) {
    await this.page.setViewport(viewport);
    await this.page.emulateMediaFeatures([{ name: "prefers-color-scheme", value: scheme }]);
    await this.#nextFrame();
  }

  // The text of each visible element that matches `selector`, with single spaces.
  texts(selector) {
    const read = (wanted) => [...document.querySelectorAll(wanted)].filter((it) => it.checkVisibility())
      .map((it) => it.innerText.replace(/\s+/g, " ").trim());
    return this.page.evaluate(read, selector);
  }

  // Waits until an element that matches `selector` contains a string or matches a pattern.
  async shows(selector, expected) {
    const matches = (text) => (expected instanceof RegExp ? expected.test(text) : text.includes(expected));
    await until(`${expected} in ${selector}`, () => this.texts(selector), (all) => all.some(matches));
    console.log(`${selector} shows: ${expected}`);
  }

  // Checks the current state at desktop and phone width, in light and dark mode.
  async inspect(name, phoneHeightMax = PHONE_HEIGHT_MAX) {
    await this.resize(NARROW_PHONE, "light");
    for (const tab of (await this.texts("nav a")).reverse()) {
      await this.openTab(tab);
      assert.deepEqual((await this.page.evaluate(measure, ".processes td")).overflowing, [], `${name}: ${tab} overflows at 320 px`);
    }
    for (const [device, viewport] of Object.entries({ phone: PHONE, desktop: DESKTOP })) {
      for (const scheme of ["dark", "light"]) {
        await this.resize(viewport, scheme);
        const where = `${name}-${device}-${scheme}`;
        if (device === "desktop") await this.#inspectView(where, scheme, Infinity);
        else if (scheme === "dark") await this.#inspectView(where, scheme, phoneHeightMax);
        else {
          // The first tab comes last, so that it stays open.
          for (const tab of (await this.texts("nav a")).reverse()) {
            await this.openTab(tab);
            await this.#inspectView(`${where}-${tab.toLowerCase().replace(" ", "-")}`, scheme, phoneHeightMax);
          }
        }
      }
    }
    assert.equal(await this.page.$(".injected"), null, "text was parsed as HTML");
    this.#assertNoComplaints();
    console.log(`${name}: fits a desktop and a phone, in light and dark mode, without errors`);
  }

  async openTab(title) {
    await this.page.$$eval("nav a", (links, wanted) => links.find((it) => it.innerText === wanted).click(), title);
    await this.#nextFrame();
  }

  #nextFrame() {
    return this.page.evaluate(() => new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done))));
  }

  async #inspectView(where, scheme, heightMax) {
    const { overflowing, background, height } = await this.page.evaluate(measure);
    assert.deepEqual(overflowing, [], `${where}: horizontal overflow`);
    assert.ok(height <= heightMax, `${where}: the page is ${height} px long`);
    assert.equal(background < 128, scheme === "dark", `${where}: the background has the brightness ${background}`);
    if (!this.#screenshots) return;
    await this.page.evaluate(() => scrollTo(0, 0));
    await this.page.screenshot({ path: `${this.#screenshots}/${where}.png`, fullPage: true });
  }

  async close() {
    this.#assertNoComplaints();
    await this.page.close();
  }

  #assertNoComplaints() {
    assert.deepEqual(this.#complaints, [], "script errors, policy violations or outside requests");
  }
}

// Runs in the page. `others` select further elements that must not overflow.
function measure(...others) {
  const boxes = [...document.querySelectorAll(["html, header, nav, .card, .scroll, #health, #sets", ...others].join())];
  return {
    overflowing: boxes.filter((it) => it.scrollWidth > it.clientWidth + 1).map((it) => it.cloneNode().outerHTML),
    height: document.documentElement.scrollHeight,
    background: Number(getComputedStyle(document.body).backgroundColor.match(/\d+/)[0]),
  };
}
