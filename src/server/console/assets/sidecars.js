// The tables of namespaces and of Redis sidecars, and the sidecars' slow commands, hottest keys and largest keys.

import { byId, h, orNote, render, state } from "./dom.js";
import { UNKNOWN, bytes, counted, duration, milliseconds, moment, number } from "./format.js";

// A sidecar reports once for each of its users. The cells of a host's row receive all reports of that host.
function byHost(reports) {
  const hosts = new Map();
  for (const report of reports) {
    if (!hosts.has(report.host)) hosts.set(report.host, []);
    hosts.get(report.host).push(report);
  }
  return [...hosts].map(([host, reports]) => ({ host, reports }));
}

// A cell lists this many names.
const NAMES_MAX = 3;

function names(all) {
  const distinct = [...new Set(all)];
  const rest = distinct.length > NAMES_MAX ? ` and ${number(distinct.length - NAMES_MAX)} more` : "";
  return distinct.slice(0, NAMES_MAX).join(", ") + rest || UNKNOWN;
}

const running = (reports) => reports.filter((it) => it.state === "up");
const sum = (field) => ({ reports }) => number(running(reports).reduce((total, it) => total + it[field], 0));
const users = ({ reports }) => names(running(reports).filter((it) => it.connections > 0).map((it) => it.user));

function health({ reports }) {
  const up = running(reports).length;
  return up === reports.length ? state("ok", "up") : state("warning", up > 0 ? "partly silent" : "silent");
}

// The one that expires first.
function certificate({ reports }) {
  const [first] = reports.flatMap((it) => it.certificate ?? []).sort((a, b) => a.days_left - b.days_left);
  if (!first) return UNKNOWN;
  if (first.days_left < 0) return state("critical", "expired");
  return first.warning ? state("warning", counted(first.days_left, "day")) : counted(first.days_left, "day");
}

const COLUMNS = [
  { title: "State", cell: health },
  { title: "Address", cell: ({ reports }) => names(reports.map((it) => it.address)), kind: "wide minor" },
  { title: "Connected users", cell: users, kind: "wide minor" },
  { title: "Version", cell: ({ reports }) => names(reports.map((it) => it.version)), kind: "minor" },
  { title: "Uptime", cell: ({ reports }) => duration(Math.max(...reports.map((it) => it.uptime_seconds))), kind: "number minor" },
  { title: "Connections", cell: sum("connections"), kind: "number" },
  { title: "Commands/s", cell: sum("commands_per_second"), kind: "number" },
  { title: "Errors/min", cell: sum("errors_per_minute"), kind: "number" },
  { title: "Certificate", cell: certificate, kind: "number" },
];

function namespaceHealth({ offline, full, fault }) {
  const word = fault ?? (offline ? "offline" : full && "full");
  return word ? state("critical", word) : state("ok", "ok");
}

const NAMESPACE_COLUMNS = [
  { title: "State", cell: namespaceHealth },
  { title: "Key set", cell: (it) => (it.sharded ? "all" : number(it.key_set)), kind: "number minor" },
  { title: "Used", cell: (it) => bytes(it.bytes), kind: "number" },
  { title: "Size", cell: (it) => (it.bytes_max === null ? "no limit" : bytes(it.bytes_max)), kind: "number" },
  { title: "Connections", cell: (it) => number(it.connections), kind: "number minor" },
  { title: "Commands/s", cell: (it) => number(it.commands_per_second), kind: "number" },
  { title: "Errors/min", cell: (it) => number(it.errors_per_minute), kind: "number" },
  { title: "Slow/min", cell: (it) => number(it.slow_commands_per_minute), kind: "number minor" },
];

function showTable(id, [first, field], columns, items) {
  const heading = ({ title, kind }) => h("th", { scope: "col", class: kind }, title);
  const row = (item) => h("tr", {},
    h("th", { scope: "row", class: "wide" }, item[field]),
    columns.map(({ title, kind, cell }) => h("td", { class: kind, "data-title": title }, cell(item))));
  render(byId(id),
    h("thead", {}, h("tr", {}, [{ title: first }, ...columns].map(heading))),
    h("tbody", {}, items.map(row)));
}

export function showSidecars({ sidecars = [], namespaces = [] }) {
  byId("sidecars-section").hidden = byId("sidecars-link").hidden = sidecars.length === 0;
  byId("namespaces-section").hidden = byId("namespace-traffic").hidden = namespaces.length === 0;
  showTable("sidecars", ["Host", "host"], COLUMNS, byHost(sidecars));
  showTable("namespaces", ["Name", "name"], NAMESPACE_COLUMNS, namespaces);
}

function slowCommand(it) {
  return h("li", {},
    h("time", { datetime: new Date(it.time * 1000).toISOString() }, moment(it.time, Date.now() / 1000)),
    h("b", {}, milliseconds(Math.round(it.microseconds / 1000))),
    h("div", {}, h("code", {}, it.command), h("p", { class: "faint" }, `${it.user} on ${it.host}`)));
}

function showKeys(id, keys, format) {
  const row = (it) => h("li", {},
    h("span", {}, Boolean(it.namespace) && h("span", { class: "faint" }, `${it.namespace} `),
      it.database > 0 && h("span", { class: "faint" }, `db ${it.database} `), h("code", {}, it.key)),
    h("span", { class: "faint" }, format(it.amount)));
  render(byId(id), orNote(keys.map(row), "None so far. The sidecars collect them while this page is open."));
}

// `profile` is the content of `console/keys.json`, or null without a valid token.
export function showProfile(profile, hasToken) {
  byId("profile").hidden = !profile;
  byId("profile-note").hidden = Boolean(profile);
  byId("token-expired").hidden = !hasToken;
  byId("client-note").hidden = !profile?.viewer.startsWith("client/") || byId("namespaces-section").hidden;
  if (!profile) return;
  render(byId("viewer"), `as ${profile.viewer}`);
  render(byId("slow-commands"), orNote(profile.slow_commands.map(slowCommand), "No slow commands."));
  showKeys("hottest-keys", profile.hottest, (count) => `${number(count)}/min`);
  showKeys("largest-keys", profile.largest, bytes);
}
