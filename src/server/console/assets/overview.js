// The top of the page: the health banner, the problems and the summary figures.

import { byId, h, render, state, withCode } from "./dom.js";
import { UNKNOWN, bytes, counted, duration, moment, number, quantity } from "./format.js";
import { isRunning } from "./servers.js";

const TITLES = { ok: "Healthy", risk: "At risk", warning: "Needs attention", critical: "Critical" };
const LABELS = { risk: "Risk", warning: "Warning", critical: "Critical" };

let name = null;

export function showBanner(tone, title, sentence, remedy) {
  document.title = [title, name, "Tandem"].filter(Boolean).join(" · ");
  byId("health").className = tone;
  render(byId("health"), h("strong", {}, title), h("p", {}, sentence), remedy && h("p", {}, withCode(remedy)));
}

export function showOverview(cluster) {
  name = cluster.name;
  render(byId("name"), name);
  render(byId("identity"), `Cluster ${cluster.cluster} · Tandem ${cluster.version}${format(cluster)}`);
  const problems = cluster.problems.length > 0 ? ` · ${counted(cluster.problems.length, "problem")}` : "";
  showBanner(cluster.health, TITLES[cluster.health], cluster.headline + problems);
  byId("problems-section").hidden = cluster.problems.length === 0;
  render(byId("problems"), cluster.problems.map(problem));
  render(byId("summary"), [servers, keySets, keys, data, replicas, tolerance, backup, scrub, metaservers].map((it) => it(cluster)));
}

function problem(it) {
  return h("li", { key: it.id },
    state(it.severity, LABELS[it.severity]),
    h("div", {}, h("p", { class: "summary" }, it.summary), it.detail && h("p", { class: "detail" }, it.detail)),
    h("p", { class: "remedy" }, h("span", { class: "faint" }, "Remedy: "), withCode(it.remedy)));
}

function figure(label, value, note, tone) {
  return h("div", {}, h("dt", {}, label), h("dd", {}, value), h("dd", { class: `note ${tone ?? ""}` }, note));
}

// Counts equal words, as in "2 dead, 1 stopped".
function tally(words) {
  const counts = new Map();
  for (const word of words) counts.set(word, (counts.get(word) ?? 0) + 1);
  return [...counts].map(([word, count]) => `${number(count)} ${word}`).join(", ");
}

function servers({ servers }) {
  const others = tally(servers.map((it) => it.health).filter((it) => it !== "up"));
  const running = servers.filter(isRunning).length;
  if (running === servers.length) return figure("Servers", number(running), others || "all up");
  return figure("Servers", `${running} of ${servers.length}`, others, "warning");
}

function keySets({ sets }) {
  const others = sets.map(([state]) => state).filter((it) => it !== "healthy");
  if (others.length === 0) return figure("Key sets", number(sets.length), sets.length > 0 ? "all healthy" : "not created");
  const tone = others.every((it) => it === "under-replicated") ? "warning" : "critical";
  return figure("Key sets", number(sets.length), tally(others), tone);
}

function keys({ data }) {
  const value = quantity(data?.keys);
  if (data?.key_sets_unknown > 0) return figure("Keys", value, `without ${counted(data.key_sets_unknown, "key set")}`);
  return figure("Keys", value, data ? "approximate" : "not known yet");
}

const data = ({ data }) => figure("Data", bytes(data?.bytes), "before replication");

const replicas = ({ replicas }) => figure("Replicas", replicas ?? UNKNOWN, "per key set");

function format({ format }) {
  if (!format) return "";
  const note = format.blockers.length > 0 ? ", not finalized" : "";
  return ` · Format ${format.version}${format.can_finalize ? ", can be finalized" : note}`;
}

function tolerance({ tolerated_failures: tolerated }) {
  if (!tolerated) return figure("Tolerated failures", UNKNOWN, "not known yet");
  const zones = tolerated.zones === null ? "no zones set" : `or ${counted(tolerated.zones, "zone")}`;
  if (tolerated.hosts === 0) return figure("Tolerated failures", "0 hosts", "no host may fail now", "warning");
  return figure("Tolerated failures", counted(tolerated.hosts, "host"), zones);
}

function backup({ last_backup, now, problems }) {
  if (!last_backup) return figure("Last backup", "None", "on record");
  const time = Date.parse(last_backup) / 1000;
  const tone = problems.find((it) => it.id === "backup")?.severity;
  return figure("Last backup", `${duration(now - time, 1)} ago`, moment(time, now), tone);
}

function scrub({ last_scrub, repairs, now, problems }) {
  const age = last_scrub ? `${duration(now - Date.parse(last_scrub) / 1000, 1)} ago` : "None";
  const tone = problems.find((it) => /^(scrub|damage)/.test(it.id))?.severity;
  return figure("Last scrub", age, counted(repairs.files + repairs.ranges, "repair"), tone);
}

function metaservers({ metaservers }) {
  if (metaservers.length <= 1) return figure("Metaservers", 1, "no standby");
  const others = metaservers.map((it) => it.state).filter((it) => it !== "active");
  const running = 1 + others.filter((it) => it === "standby").length;
  if (running === metaservers.length) return figure("Metaservers", running, `1 active, ${tally(others)}`);
  return figure("Metaservers", `${running} of ${metaservers.length}`, tally(others), "warning");
}
