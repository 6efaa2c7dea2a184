// Polls the metaserver, and shows whether the page is up to date.

import { showHistory } from "./charts.js";
import { byId, h, render, withCode } from "./dom.js";
import { showEvents } from "./events.js";
import { clock } from "./format.js";
import { showHottest, showKeySets } from "./key-sets.js";
import { showBanner, showOverview } from "./overview.js";
import { showPlannedWork, showRecoveries } from "./recoveries.js";
import { showServers, showStorage } from "./servers.js";
import { showProfile, showSidecars } from "./sidecars.js";
import { startTabs } from "./tabs.js";

const STATE_INTERVAL_MS = 1000;
const HISTORY_INTERVAL_MS = 5000;
const PROFILE_INTERVAL_MS = 2000;
const HIDDEN_INTERVAL_MS = 10_000;
// Silence is the only sign of a frozen process or a partition.
const SILENCE_MS = 4000;
// A response may take longer than that on a slow link.
const REQUEST_TIMEOUT_MS = 15_000;

const SECTIONS = [
  showOverview, showServers, showSidecars, showStorage, showHottest, showKeySets, showEvents, showRecoveries,
  showPlannedWork,
];

// The last response of an active metaserver.
let latest = null;
// The timer that runs from the first unanswered request.
let silence = null;

// Null if the metaserver does not answer.
async function get(path, headers, onForbidden) {
  try {
    const response = await fetch(path, { headers, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    if (response.status === 403 && onForbidden) onForbidden();
    return response.ok ? await response.json() : null;
  } catch {
    return null;
  }
}

function setConnection(name, tone, label) {
  document.body.dataset.connection = name;
  byId("connection").className = `state ${tone}`;
  render(byId("connection"), label);
}

const lastKnown = () => (latest ? ` Below is the last known state, from ${clock(latest.now)}.` : "");

function showUnreachable() {
  setConnection("unreachable", "critical", "Unreachable");
  showBanner("critical", "The metaserver does not answer", `The page keeps retrying.${lastKnown()}`,
    withCode("Run `tandem status`. It names the active metaserver, or says what is down and what to do. Do not stop any server."));
}

// The hosts of a cluster usually serve the console on the same port.
function consoleOn(host) {
  const url = new URL("/", location);
  url.hostname = host.includes(":") ? `[${host}]` : host;
  return h("a", { href: url.href }, host);
}

function showStandby({ active_host: host, knows_active: knowsActive }) {
  setConnection("standby", "neutral", "Standby");
  const sentence = knowsActive ? "The cluster appears here if it takes over."
    : "It knows of no active metaserver. Unless the cluster uses etcd, none is active, or this host cannot reach it.";
  showBanner(knowsActive ? "neutral" : "warning", "This metaserver is a standby", sentence + lastKnown(),
    host ? ["The active metaserver is on ", consoleOn(host), "."]
      : withCode("Run `tandem status`. It names the active metaserver, or says why there is none."));
}

async function refreshState() {
  silence ??= setTimeout(showUnreachable, SILENCE_MS);
  const cluster = await get("console.json");
  if (!cluster) return;
  clearTimeout(silence);
  silence = null;
  if (cluster.standby) return showStandby(cluster);
  // These scripts may not understand the data of an upgraded metaserver.
  if (latest && latest.version !== cluster.version) return location.reload();
  latest = cluster;
  if (document.body.dataset.connection !== "live") {
    setConnection("live", "ok", "Live");
    byId("cluster").hidden = false;
    refreshHistory();
    refreshProfile();
  }
  for (const show of SECTIONS) show(cluster);
}

async function refreshHistory() {
  if (document.body.dataset.connection !== "live") return;
  const history = await get("history.json");
  if (history) showHistory(history);
}

// Moves the token of a `tandem console` link out of the address bar, where it would be copied.
function takeToken() {
  const token = location.hash.match(/^#token=(\w+)$/)?.[1];
  if (token) {
    sessionStorage.setItem("token", token);
    history.replaceState(null, "", location.pathname + location.search);
  }
  return sessionStorage.getItem("token");
}

async function refreshProfile() {
  const token = takeToken();
  if (document.body.dataset.connection !== "live") return;
  if (!token) return showProfile(null, false);
  const profile = await get("console/keys.json", { "tandem-token": token }, () => showProfile(null, true));
  if (profile) showProfile(profile, true);
}

// Calls `refresh` after each interval, and at once when the user returns to the tab.
async function poll(refresh, interval) {
  for (;;) {
    const waited = new AbortController();
    await new Promise((resume) => {
      setTimeout(resume, document.hidden ? HIDDEN_INTERVAL_MS : interval);
      document.addEventListener("visibilitychange", resume, { signal: waited.signal });
    });
    waited.abort();
    await refresh().catch(reportError);
  }
}

startTabs();
takeToken();
poll(refreshProfile, PROFILE_INTERVAL_MS);
poll(refreshHistory, HISTORY_INTERVAL_MS);
await refreshState().catch(reportError);
poll(refreshState, STATE_INTERVAL_MS);
