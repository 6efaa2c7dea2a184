// Opens the page, restarts server 1, pauses and kills the metaserver, and checks what the page shows.
//
//   node look.mjs URL TANDEM CHROMIUM METASERVER_PID SERVER_1_PID [SCREENSHOT_DIRECTORY]
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import puppeteer from "puppeteer-core";

// The limit of every wait, in milliseconds. A browser can be very slow on a busy machine.
const TIMEOUT = 120_000;

const [url, tandem, chromium, metaserver, firstServer, folder] = process.argv.slice(2);
let restarted;
process.on("exit", () => restarted?.kill("SIGKILL"));
const browser = await puppeteer.launch({
  executablePath: chromium,
  timeout: TIMEOUT,
  args: [
    // Chromium does not start as root with it.
    ...(process.getuid() === 0 ? ["--no-sandbox"] : []),
    "--disable-dev-shm-usage",
    // The browser must request nothing but the page.
    "--no-first-run",
    "--disable-quic",
    "--disable-sync",
    "--disable-component-update",
    "--disable-background-networking",
    "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
  ],
});

async function look(page, name) {
  if (folder) await page.screenshot({ path: `${folder}/${name}.png`, fullPage: true });
}

try {
  const page = await browser.newPage();
  page.setDefaultTimeout(TIMEOUT);
  const complaints = [];
  page.on("console", (message) => complaints.push(message.text()));
  page.on("pageerror", (error) => complaints.push(String(error)));
  // A reload aborts the page's event stream, which the browser may report as a failure.
  let stream, aborted;
  page.on("request", (request) => {
    if (request.url() === `${url}events`) stream = request;
  });
  page.on("requestfailed", (request) => {
    if (request !== aborted) complaints.push(`${request.url()} failed`);
  });
  const shows = async (words) => {
    await page.waitForFunction((it) => document.body.innerText.includes(it), {}, words);
    console.log(`the page shows: ${words}`);
  };
  await page.setViewport({ width: 1000, height: 700 });
  await page.goto(url, { waitUntil: "domcontentloaded" });
  await shows("64 key sets available, with all copies in sync");
  await shows("None.");

  process.kill(Number(firstServer), "SIGKILL");
  await shows("server 1 failed");
  await shows("All key sets available;");
  const steps = () => page.$$eval(".recovery:first-child .steps > div", (all) => all.map((it) => it.className));
  await page.waitForSelector(".recovery:first-child .steps > div:nth-child(2).now");
  assert.deepEqual(await steps(), ["done", "now", "", ""]);
  await look(page, "page");

  // A phone-sized viewport in dark mode.
  aborted = stream;
  await page.setViewport({ width: 390, height: 800, isMobile: true, hasTouch: true });
  await page.emulateMediaFeatures([{ name: "prefers-color-scheme", value: "dark" }]);
  // Switching to mobile emulation reloads the page.
  await page.waitForSelector("#sets button:nth-child(64)");
  await shows("server 1 failed");
  const width = await page.evaluate(() => document.documentElement.scrollWidth);
  assert.ok(width <= 390, `it is ${width} pixels wide on a phone of 390`);
  await page.tap("#sets button:nth-child(5)");
  await shows("Key set 4: available; primary on server");

  restarted = spawn(tandem, ["--role", "server", "--id", "1"], { stdio: "ignore" });
  await page.waitForSelector(".recovery:first-child .steps > div:nth-child(4).done");
  await shows("64 key sets available, with all copies in sync");
  assert.deepEqual(await steps(), ["done", "done", "done", "done"]);
  assert.deepEqual(complaints, [], "the console is empty");
  console.log("the page followed the four steps, and its console stayed empty");

  // A paused metaserver keeps its connections open, as one behind a partition does.
  process.kill(Number(metaserver), "SIGSTOP");
  await shows("The metaserver does not answer");
  process.kill(Number(metaserver), "SIGCONT");
  await shows("64 key sets available, with all copies in sync");
  process.kill(Number(metaserver), "SIGKILL");
  await shows("The metaserver does not answer");
} finally {
  restarted?.kill("SIGKILL");
  await browser.close();
}
