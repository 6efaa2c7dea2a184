// Goal: the console shows what happens to a real cluster.
// Method: load, a kill, a drain, an invalid cluster.toml and two metaserver failovers.
import assert from "node:assert/strict";
import { hostname } from "node:os";

import { ConsoleWindow, HTML, PHONE, until } from "./browser.mjs";

// All processes share one machine, and there is no backup.
const HEALTHY = /^At risk One host has .* 64 key sets available, with all replicas in sync\. 2 more problems\.$/;
const UNREACHABLE = "The metaserver does not answer";
const STANDBY = "This metaserver is a standby";

export async function checkLiveCluster(browser, cluster, screenshots) {
  await cluster.start(["eu-west-1a", "eu-west-1b", HTML]);
  await cluster.startLoad(`secret${HTML}`);
  const first = await ConsoleWindow.open(browser, cluster.consoleOf(1), screenshots);
  assert.match(first.response.headers()["content-security-policy"], /^default-src 'none'; script-src 'self';/);

  await underLoad(first);
  await profile(browser, cluster, screenshots);
  await kill(first, cluster);
  await drain(first, cluster);
  await graphs(first);
  await invalidFile(first, cluster);
  await failover(first, await ConsoleWindow.open(browser, cluster.consoleOf(2), screenshots), cluster);
}

async function underLoad(window) {
  await window.shows("#health", HEALTHY);
  for (const figure of ["Servers 3 all up", /^Keys [1-9]/, /^Data [1-9]/, "Replicas 2", "Tolerated failures 0 hosts", "Last backup None", "1 active, 1 standby"]) {
    await window.shows("#summary div", figure);
  }
  await window.shows("#servers tbody tr", `3 ${hostname()} up 127.0.0.1:14764 ${HTML} 0.`);
  await window.shows("#servers td:last-child", /^[1-9]/);
  await window.shows("#storage li", /^Server 1 \S+ \d+% of 64 MiB memory/);
  await window.shows("#hottest li", /^Key set \d+ [1-9]/);
  await window.shows("#sidecars tbody tr", /up 127\.0\.0\.1:14782 default 0\.\S+ .* 1 [1-9]\d* 0 [\d,]+ days$/);
  await window.shows("#profile-note", /^To see slow commands/);
  assert.doesNotMatch((await window.texts("#events li")).join(), /settings changed/);
  await window.shows("#identity", "Format 3");
  for (const risk of ["so many metaservers", "key sets share a host", "no backup"]) {
    await window.shows("#problems li", new RegExp(`^Risk .*${risk}`));
  }
  assert.ok(!(await window.page.content()).includes("secret"), "the console shows no keys");
  await window.inspect("load");
}

async function profile(browser, cluster, screenshots) {
  const link = (await cluster.run("console")).trim();
  const window = await ConsoleWindow.open(browser, link, screenshots);
  await window.shows("#slow-commands li", `secret${HTML}`);
  await window.shows("#hottest-keys li:first-child", `secret${HTML}`);
  await window.shows("#largest-keys li:first-child", `large secret${HTML} 19`);
  assert.equal(window.page.url(), cluster.consoleOf(1), "the token leaves the address bar");
  await window.inspect("profile");
  await window.resize(PHONE, "light");
  assert.deepEqual(await window.texts("#slow-commands"), [], "a phone shows one tab");
  await window.openTab("Sidecars");
  await window.shows("#slow-commands li", `secret${HTML}`);
  assert.deepEqual(await window.texts("#servers"), [], "a phone shows one tab");
  await window.close();

  const stranger = await ConsoleWindow.open(browser, `${cluster.consoleOf(1)}#token=0123`, screenshots);
  await stranger.shows("#profile-note", "This link has expired.");
  assert.ok(!(await stranger.page.content()).includes("secret"), "keys need a valid token");
  await stranger.close();
}

async function kill(window, cluster) {
  const steps = () => window.page.$$eval("#recoveries > :first-child .steps li", (all) => all.map((it) => it.className).join());
  cluster.signal("server-1", "SIGKILL");
  await window.shows("#health", /^Needs attention Server 1 on \S+ is dead: .* 64 key sets available, 4\d under-replicated/);
  await window.shows("#problems li", /Server 1 .* replicas missing.*tandem admin replace 1/);
  await window.shows("#servers tbody tr", /^1 \S+ dead /);
  await window.shows("#events [data-category=failure]", "Server 1 failed");
  await window.shows("#events [data-category=failure]", /\d+ key sets failed over/);
  await until("the second step", steps, (it) => it === "done,current,pending,pending");
  const failures = await window.texts("#events [data-category=failure]");
  assert.ok(failures.length <= 10, `one failure has too many entries: ${failures}`);
  await window.inspect("kill");

  cluster.startServer(1);
  await until("the last step", steps, (it) => it === "done,done,done,done");
  await window.shows("#events [data-category=failure]", "Resolved Recovery from the failure of server 1 completed");
  await window.shows("#health", HEALTHY);
}

async function drain(window, cluster) {
  const recoveries = (await window.texts("#recoveries > li")).length;
  await cluster.run("--timeout", "2m", "admin", "drain", "3");
  await window.shows("#servers tbody tr", /^3 \S+ leaving, empty /);
  await window.shows("#planned li", /^Drain .* done$/);
  await window.shows("#health", HEALTHY);
  await window.page.click("#event-filter [value=planned]");
  await window.shows("#events li", "Draining server 3");
  assert.deepEqual(await window.texts("#events li:not([data-category=planned])"), []);
  await window.inspect("drain");
  await window.page.click("#event-filter [value=failure]");
  assert.doesNotMatch((await window.texts("#events li")).join(), /drain/i);
  assert.equal((await window.texts("#recoveries > li")).length, recoveries, "a drain is no recovery");
  await window.page.click("#event-filter [value='']");
}

async function graphs(window) {
  await window.shows("#requests-chart .u-legend", /Reads ?[1-9].*Writes ?[1-9]/);
  await window.shows("#latency-chart .u-legend", /p50 ?\d.*p95 ?\d.*p99 ?\d/);
  await window.shows("#errors-chart .u-legend", /Errors ?\d/);
  // The axes are grey, and the series are not.
  const hasSeries = (canvas) => canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height).data
    .some((red, at, all) => at % 4 === 0 && all[at + 3] > 128 && all[at + 2] - red > 100);
  await until("a drawn series", () => window.page.$eval("#requests-chart canvas", hasSeries));
}

async function invalidFile(window, cluster) {
  const restore = cluster.appendToConfig(`\n[[client]]\nname = '${HTML}'\n`);
  await window.shows("#problems li", "The metaserver rejected its cluster.toml");
  await window.shows("#problems .detail", HTML);
  await window.shows("#events .detail", HTML);
  await window.inspect("invalid-file");
  restore();
  await window.shows("#health", HEALTHY);
}

async function failover(first, second, cluster) {
  await second.shows("#health", STANDBY);
  assert.deepEqual(await second.texts("#summary"), []);
  assert.deepEqual(await second.texts("nav a"), [], "a standby has no sections");
  await second.inspect("standby");

  // A paused metaserver keeps its connections open, as one behind a partition does.
  cluster.signal("meta-1", "SIGSTOP");
  await first.shows("#health", new RegExp(`^${UNREACHABLE}.*last known state`));
  await first.inspect("unreachable");
  await second.shows("#metaservers li", /^Metaserver 2 \S+ active/);
  await second.shows("#problems li", /Metaserver 1 .*is not registered.*tandem --role meta --id 1/);
  await second.shows("#events li", "This metaserver became active");
  await second.shows("#recoveries summary", "Server 1 failed");
  await second.inspect("failover");

  cluster.signal("meta-1", "SIGCONT");
  await first.shows("#health", STANDBY);
  cluster.signal("meta-2", "SIGKILL");
  await first.shows("#health", "64 key sets available");
  await second.shows("#health", UNREACHABLE);
  await Promise.all([first.close(), second.close()]);
}
