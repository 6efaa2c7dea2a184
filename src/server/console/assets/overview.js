// The top of the page: the health banner, the problems and the summary figures.

import { byId, h, render, state, withCode } from "./dom.js";
import { UNKNOWN, bytes, counted, duration, moment, quantity } from "./format.js";

const TITLES = { ok: "Healthy", risk: "At risk", warning: "Needs attention", critical: "Critical" };
const LABELS = { risk: "Risk", warning: "Warning", critical: "Critical" };

let name = null;

export function showBanner(tone, title, sentence, more) {
  document.title = [title, name, "Tandem"].filter(Boolean).join(" · ");
  byId("health").className = tone;
  render(byId("health"), h("strong", {}, title), h("p", {}, sentence), more && h("p", {}, more));
}

export function showOverview(cluster) {
  name = cluster.name;
  render(byId("name"), name);
  render(byId("identity"), `Cluster ${cluster.cluster} · Tandem ${cluster.version}${format(cluster)}`);
  const others = cluster.problems.length > 1 && `${counted(cluster.problems.length - 1, "more problem")}.`;
  showBanner(cluster.health, TITLES[cluster.health], cluster.headline, [cluster.reassurance, others].filter(Boolean).join(" ") || null);
  byId("problems-section").hidden = cluster.problems.length === 0;
  render(byId("problems"), cluster.problems.map(problem));
  const { servers, metaservers, key_sets, tolerance } = cluster.tiles;
  render(byId("summary"),
    tile("Servers", servers), tile("Metaservers", metaservers), tile("Key sets", key_sets), tile("Tolerated failures", tolerance),
    [backup, scrub, keys, data, replicas].map((it) => it(cluster)));
}

function problem(it) {
  return h("li", { key: it.id },
    state(it.severity, LABELS[it.severity]),
    h("div", {}, h("p", { class: "summary" }, it.summary), it.detail && h("p", { class: "detail" }, it.detail)),
    h("p", { class: "remedy" }, h("span", { class: "faint" }, "Remedy: "), withCode(it.remedy),
      h("span", { class: "runbook faint" }, `See docs/runbook.md#${it.runbook}`)));
}

function figure(label, value, note, tone) {
  return h("div", {}, h("dt", {}, label), h("dd", {}, value), h("dd", { class: `note ${tone ?? ""}` }, note));
}

const tile = (label, { value, note, tone }) => figure(label, value, note, tone);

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

function backup({ last_backup, now, problems }) {
  const tone = problems.find((it) => it.runbook === "backups-are-old")?.severity;
  if (!last_backup) return figure("Last backup", "None", "on record", tone);
  const time = Date.parse(last_backup) / 1000;
  return figure("Last backup", `${duration(now - time, 1)} ago`, moment(time, now), tone);
}

function scrub({ last_scrub, repairs, now, problems }) {
  const age = last_scrub ? `${duration(now - Date.parse(last_scrub) / 1000, 1)} ago` : "None";
  const tone = problems.find((it) => /^(scrub|damage)/.test(it.id))?.severity;
  return figure("Last scrub", age, counted(repairs.files + repairs.ranges, "repair"), tone);
}
