// Runs the console's browser tests in the current directory, which must be empty.
//
//   node main.mjs BINARY_DIRECTORY CHROMIUM SCREENSHOT_DIRECTORY MANUAL_SCREENSHOT
//
// The last two arguments may be empty.
import { launch } from "./browser.mjs";
import { Cluster } from "./cluster.mjs";
import { checkLargeCluster } from "./large.mjs";
import { checkLiveCluster } from "./live.mjs";

const [binaries, chromium, screenshots, manual] = process.argv.slice(2);
const cluster = new Cluster(binaries);
// The cluster's processes are killed on exit.
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, () => process.exit(1));
const browser = await launch(chromium);
try {
  await checkLiveCluster(browser, cluster, screenshots, manual);
  cluster.stopLoad();
  await checkLargeCluster(browser, (path) => fetch(cluster.consoleOf(1) + path), screenshots);
} finally {
  await browser.close();
}
process.exit(0);
