// Goal: the console stays usable with 100 servers and 4,096 key sets, and an update disturbs no reader.
// Method: a mock metaserver whose numbers change in every response, and whose texts are all HTML.
// The mock sends no Content-Security-Policy, so only the scripts keep those texts from being parsed.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";

import { ConsoleWindow, HTML, PHONE, until } from "./browser.mjs";

const range = (count) => [...Array(count).keys()];

function state(tick) {
  const now = Math.floor(Date.now() / 1000);
  const server = (index) => ({
    server: index + 1, host: `${HTML}-${index}`, state: "up", health: index === 6 ? "dead" : "up", address: `${HTML}:4710`, zone: HTML, version: "<b>1</b>",
    uptime_seconds: 90_000 + tick, primary_of: 41, secondary_of: 82, learner_of: 0, keys: 12e6 + tick, bytes: 3e11,
    requests_per_second: 100 * index + tick, space: { level: index > 97 ? "soft" : "ok", of: "disk", used: index * 9e9, capacity: 1e12 },
  });
  const set = (index) => [index % 100 === 6 ? "under-replicated" : "healthy", [0, 1, 2].map((it) => ((index + it) % 100) + 1), tick, 1e9];
  const event = (index) => ({ id: tick - index, time: now - 900 * index, category: "failure", text: `${tick - index} ${HTML}`, detail: HTML });
  const recovery = (index) => ({
    recovery: 20 - index, server: 7, primaries: 41, secondaries: 82, step: "done", finished_ms: [40, 900, 61e3, 62e3], started: null,
  });
  const sidecar = (index) => ({
    host: `${HTML}-${index % 50}`, address: HTML, user: `${HTML}-${index}`, identity: "client/shop", state: index === 2 ? "silent" : "up", version: "1",
    uptime_seconds: tick, connections: 12_000, commands_per_second: 90_000 + tick, errors_per_minute: index,
    certificate: { days_left: index, warning: index < 30 ? "expires soon" : null },
  });
  return {
    sidecars: range(200).map(sidecar),
    namespaces: [{ name: "shop", fault: "key set lost", key_set: 5, bytes: 1e9, bytes_max: null, commands_per_second: 900, errors_per_minute: 29 }],
    name: HTML, cluster: HTML, version: "1", now, health: "warning", headline: `${HTML} ${tick}`, replicas: "all",
    problems: range(30).map((id) => ({ id, severity: "warning", summary: `${HTML} ${tick}`, detail: HTML.repeat(9), remedy: `${HTML} \`${HTML}\``, runbook: HTML })),
    tiles: Object.fromEntries(["servers", "metaservers", "key_sets", "tolerance"].map((name) => [name, { value: "1", note: "1 dead" }])),
    servers: range(100).map(server), sets: range(4096).map(set), events: range(300).map(event), recoveries: range(20).map(recovery),
    data: { keys: 12e8, bytes: 1e13, key_sets_unknown: 0 }, format: null, last_backup: "2020-01-01T00:00:00Z",
    last_scrub: "2020-01-01T00:00:00Z", repairs: { files: 12, ranges: 3400, diverged_ranges: 0 },
    metaservers: [{ metaserver: 1, state: "active", address: HTML }], planned_work: [{ cause: HTML, server: 1, replicas: 1, done: false }],
    hottest: range(10).map((index) => ({ set: 4000 + index, requests_per_second: 9000 / (index + 1), bytes_per_second: 1e6 })),
  };
}

function history() {
  const time = range(360).map((index) => Math.floor(Date.now() / 1000) - 3590 + 10 * index);
  const wave = (height) => time.map((_, index) => (index > 200 && index < 220 ? null : height * (2 + Math.sin(index / 20))));
  return { time, reads: wave(2e5), writes: wave(4e4), errors: wave(0), p50_ms: wave(0.1), p95_ms: wave(0.6), p99_ms: wave(2) };
}

// `files(path)` fetches a file of the console.
export async function checkLargeCluster(browser, files, screenshots) {
  let tick = 0;
  const mock = createServer(async ({ url }, response) => {
    if (url === "/console.json") return response.end(JSON.stringify(state(++tick)));
    if (url === "/history.json") return response.end(JSON.stringify(history()));
    const file = await files(url.slice(1));
    response.writeHead(file.status, { "content-type": file.headers.get("content-type") }).end(await file.text());
  });
  await once(mock.listen(0, "127.0.0.1"), "listening");
  // Chromium reports this language in the POSIX locale. It is not a valid tag, but the graphs must appear.
  const window = await ConsoleWindow.open(browser, `http://127.0.0.1:${mock.address().port}/`, screenshots, "en-US@posix");
  for (const selector of ["#name", "#health", "#problems code", "#servers td", "#sidecars td", "#metaservers", "#events p", "#planned", "footer"]) {
    await window.shows(selector, HTML);
  }
  await window.shows("#set-legend", "4,055 healthy 41 under-replicated");
  await window.shows("#requests-chart .u-legend", /Reads ?\d/);
  assert.equal((await window.texts("#sidecars tbody tr")).length, 50, "each host has one row");
  await window.shows("#sidecars tbody tr", /-2 partly silent .* 36,000 /);
  await window.shows("#namespaces .critical", "key set lost");
  await window.inspect("large", 3 * PHONE.height);
  await tables(window);
  await updates(window, () => tick);

  await window.resize({ ...PHONE, isMobile: true, hasTouch: true }, "dark");
  await window.openTab("Key sets");
  await window.shows("#hottest li", "Key set 4000");
  await window.page.tap("#hottest button");
  await window.shows("#set-detail", "Key set 4000: healthy; primary on server 1, secondaries on servers 2, 3");
  await window.close();
}

async function tables(window) {
  const { page } = window;
  await page.click("#servers thead th:last-child button");
  assert.equal((await window.texts("#servers tbody th"))[0], "100", "the busiest server comes first");
  await page.type("#server-filter", "dead");
  assert.deepEqual(await window.texts("#servers tbody th"), ["7"]);
  for (const _ of "dead") await page.keyboard.press("Backspace");
  await page.select("#set-server", "2");
  await window.shows("#set-legend", "41 primary on server 2 81 secondary on server 2");
}

async function updates(window, tick) {
  const { page } = window;
  const opened = () => page.$$eval("#recoveries details", (all) => all.flatMap((it, index) => (it.open ? [index] : [])));
  assert.deepEqual(await opened(), [0], "old recoveries are collapsed");
  await page.click("#recoveries > :nth-child(3) summary");
  await page.click("#recoveries > :nth-child(1) summary");
  await page.click("#set-5");
  await page.keyboard.press("ArrowRight");
  await window.shows("#set-detail", "Key set 6: under-replicated");
  await page.evaluate(() => {
    getSelection().selectAllChildren(document.querySelector("#problems code"));
    document.getElementById("servers").parentElement.scrollTop = 500;
    scrollTo(0, 700);
  });
  const view = () => page.evaluate(() => ({
    scroll: [scrollY, document.getElementById("servers").parentElement.scrollTop],
    selection: String(getSelection()),
    focus: document.activeElement.id,
    set: document.querySelector("#sets [aria-selected=true]").id,
    highlighted: document.getElementById("set-server").value,
  }));
  const expected = { scroll: [700, 500], selection: HTML, focus: "sets", set: "set-6", highlighted: "2" };
  assert.deepEqual(await view(), expected);
  const before = tick();
  await until("two updates", tick, (it) => it > before + 2);
  assert.deepEqual(await view(), expected);
  assert.deepEqual(await opened(), [2]);
  console.log("updates keep the scroll positions, the selection, the focus and the open recoveries");
}
