// Opens the page, restarts server 1, pauses and kills the metaserver, and checks what the page shows.
//
//   node look.mjs URL TANDEM CHROMIUM METASERVER_PID [DIRECTORY]     screenshots go to DIRECTORY
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import puppeteer from "puppeteer-core";

const [url, tandem, chromium, metaserver, folder] = process.argv.slice(2);
const start = () => spawn(tandem, ["--role", "server", "--id", "1"], { stdio: "ignore" });
// Start it before the browser, which can be so slow that the cluster would be created without it.
let server = start();
process.on("exit", () => server.kill("SIGKILL"));
const browser = await puppeteer.launch({
  executablePath: chromium,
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
  const complaints = [];
  page.on("console", (message) => complaints.push(message.text()));
  page.on("pageerror", (error) => complaints.push(String(error)));
  page.on("requestfailed", (request) => complaints.push(`${request.url()} failed`));
  const shows = async (words) => {
    await page.waitForFunction((it) => document.body.innerText.includes(it), { timeout: 30000 }, words);
    console.log(`the page shows: ${words}`);
  };
  await page.setViewport({ width: 1000, height: 700 });
  await page.goto(url, { waitUntil: "domcontentloaded" });
  await shows("64 key sets available, with all copies in sync");
  await shows("None.");

  server.kill("SIGKILL");
  await once(server, "exit");
  await shows("server 1 failed");
  await shows("All key sets available;");
  const steps = () => page.$$eval(".recovery:first-child .steps > div", (all) => all.map((it) => it.className));
  await page.waitForSelector(".recovery .steps > div:nth-child(2).now", { timeout: 30000 });
  assert.deepEqual(await steps(), ["done", "now", "", ""]);
  await look(page, "page");

  // A phone-sized viewport in dark mode.
  await page.setViewport({ width: 390, height: 800, isMobile: true, hasTouch: true });
  await page.emulateMediaFeatures([{ name: "prefers-color-scheme", value: "dark" }]);
  // Switching to mobile emulation reloads the page.
  await page.waitForSelector("#sets button:nth-child(64)", { timeout: 30000 });
  await shows("server 1 failed");
  const width = await page.evaluate(() => document.documentElement.scrollWidth);
  assert.ok(width <= 390, `it is ${width} pixels wide on a phone of 390`);
  await page.tap("#sets button:nth-child(5)");
  await shows("Key set 4: available; primary on server");

  server = start();
  await page.waitForSelector(".recovery .steps > div:nth-child(4).done", { timeout: 30000 });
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
  server.kill("SIGKILL");
  await browser.close();
}
