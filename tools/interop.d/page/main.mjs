// Runs the console's browser tests in the current directory, which must be empty. It changes the network and
// /etc/hosts, so only `run` may start it, in new namespaces.
//
//   node main.mjs BINARY_DIRECTORY CHROMIUM SCREENSHOT_DIRECTORY MANUAL_SCREENSHOT
//
// The last two arguments may be empty.
import { mkdirSync } from "node:fs";

import { launch } from "./browser.mjs";
import { Cluster, createNetwork } from "./cluster.mjs";
import { checkHosts } from "./hosts.mjs";
import { checkLargeCluster } from "./large.mjs";
import { checkLiveCluster } from "./live.mjs";

const [binaries, chromium, screenshots, manual] = process.argv.slice(2);
createNetwork();
const cluster = new Cluster(binaries);
// The cluster's processes are killed on exit.
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, () => process.exit(1));
const browser = await launch(chromium);
try {
  await checkLiveCluster(browser, cluster, screenshots);
  cluster.stopLoad();
  await checkLargeCluster(browser, (path) => fetch(cluster.consoleOf(1) + path), screenshots);
  cluster.kill();
  mkdirSync("hosts");
  process.chdir("hosts");
  await checkHosts(browser, new Cluster(binaries), screenshots, manual);
} finally {
  await browser.close();
}
process.exit(0);
