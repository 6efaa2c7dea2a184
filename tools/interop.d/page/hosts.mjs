// Goal: in a cluster from `tandem setup`, the console names hosts, and a dead host is one problem.
// Method: three named hosts, of which the one with the active metaserver freezes and returns.
import assert from "node:assert/strict";

import { ConsoleWindow, DESKTOP, until } from "./browser.mjs";

const HOSTS = [1, 2, 3];
const HEALTHY = "Healthy 64 key sets available, with all replicas in sync.";
const consoleOf = (host) => `http://node-${host}:9700/`;

// Waits for an active metaserver among `hosts`.
async function findActive(hosts) {
  const read = (host) => fetch(`${consoleOf(host)}console.json`).then((response) => response.json()).catch(() => null);
  const find = async () => hosts[(await Promise.all(hosts.map(read))).findIndex((it) => it?.headline)];
  return until("an active metaserver", find);
}

// `manual` is the path of the screenshot for the manual, or empty.
export async function checkHosts(browser, cluster, screenshots, manual) {
  await cluster.startOnHosts(HOSTS);
  await cluster.startLoad("session:1");
  await cluster.run("--timeout", "2m", "admin", "backup", "backup");
  const first = await findActive(HOSTS);
  const others = HOSTS.filter((host) => host !== first);

  const standby = await ConsoleWindow.open(browser, consoleOf(others[0]), screenshots);
  await standby.shows("#health", `The active metaserver is on node-${first}.`);
  assert.equal(await standby.page.$eval("#health a", (link) => link.href), consoleOf(first));
  await standby.close();
  assert.ok((await cluster.run("console")).startsWith(`${consoleOf(first)}#token=`));

  const before = await ConsoleWindow.open(browser, consoleOf(first), screenshots);
  await before.shows("#health", HEALTHY);
  await before.shows("#summary div", "Tolerated failures 1 host");
  for (const host of HOSTS) {
    await before.shows("#servers tbody tr", `${host} node-${host} up 10.0.0.${host}:4702`);
    await before.shows("#metaservers li", `Metaserver ${host} node-${host}`);
  }
  await before.shows("#sidecars tbody tr", /^web-1 up /);
  await before.inspect("hosts");
  await before.close();

  // The graphs in the manual need some history.
  if (manual) await new Promise((done) => setTimeout(done, 260_000));
  const signal = (name) => [`meta-${first}`, `server-${first}`].forEach((process) => cluster.signal(process, name));
  signal("SIGSTOP");
  const window = await ConsoleWindow.open(browser, consoleOf(await findActive(others)), screenshots);
  await window.shows("#servers tbody tr", `${first} node-${first} dead`);
  await window.shows("#health", new RegExp(`^Needs attention Host node-${first} \\(server ${first}, metaserver ${first}\\) does not respond`));
  await window.shows("#health", /64 key sets available, 4\d under-replicated\.$/);
  await window.shows("#problems li", /permanently lost.*runbook\.md#a-host-is-lost$/);
  assert.equal((await window.texts("#problems li")).length, 1);
  for (const tile of ["Servers 2 of 3 1 dead", "Metaservers 2 of 3 1 missing", "0 hosts no host may fail now"]) {
    await window.shows("#summary div", tile);
  }
  if (manual) {
    await window.resize({ ...DESKTOP, height: 900 }, "light");
    await window.page.screenshot({ path: manual });
  }
  await window.inspect("dead-host");

  signal("SIGCONT");
  await window.shows("#health", HEALTHY);
  await window.close();
}
