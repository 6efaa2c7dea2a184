// The tables of namespaces and of Redis sidecars, and the sidecars' slow commands, hottest keys and largest keys.

import { byId, h, orNote, render, state } from "./dom.js";
import { UNKNOWN, bytes, counted, duration, milliseconds, moment, number } from "./format.js";

function certificate({ certificate }) {
  if (!certificate) return UNKNOWN;
  const text = certificate.days_left < 0 ? "expired" : counted(certificate.days_left, "day");
  return certificate.warning ? state("warning", text) : text;
}

const COLUMNS = [
  { title: "State", cell: (it) => state(it.state === "up" ? "ok" : "warning", it.state) },
  { title: "Address", cell: (it) => it.address, kind: "wide" },
  { title: "User", cell: (it) => `${it.user} as ${it.identity}`, kind: "wide" },
  { title: "Version", cell: (it) => it.version },
  { title: "Uptime", cell: (it) => duration(it.uptime_seconds), kind: "number" },
  { title: "Connections", cell: (it) => number(it.connections), kind: "number" },
  { title: "Commands/s", cell: (it) => number(it.commands_per_second), kind: "number" },
  { title: "Errors/min", cell: (it) => number(it.errors_per_minute), kind: "number" },
  { title: "Certificate", cell: certificate, kind: "number" },
];

const NAMESPACE_COLUMNS = [
  { title: "State", cell: (it) => (it.offline || it.full ? state("warning", it.offline ? "offline" : "full") : state("ok", "ok")) },
  { title: "Key set", cell: (it) => (it.sharded ? "all" : number(it.key_set)), kind: "number" },
  { title: "Used", cell: (it) => bytes(it.bytes), kind: "number" },
  { title: "Size", cell: (it) => (it.bytes_max === null ? "no limit" : bytes(it.bytes_max)), kind: "number" },
  { title: "Connections", cell: (it) => number(it.connections), kind: "number" },
  { title: "Commands/s", cell: (it) => number(it.commands_per_second), kind: "number" },
  { title: "Errors/min", cell: (it) => number(it.errors_per_minute), kind: "number" },
  { title: "Slow/min", cell: (it) => number(it.slow_commands_per_minute), kind: "number" },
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
  byId("namespaces-section").hidden = namespaces.length === 0;
  showTable("sidecars", ["Host", "host"], COLUMNS, sidecars);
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
  if (!profile) return;
  render(byId("viewer"), `as ${profile.viewer}`);
  render(byId("slow-commands"), orNote(profile.slow_commands.map(slowCommand), "No slow commands."));
  showKeys("hottest-keys", profile.hottest, (count) => `${number(count)}/min`);
  showKeys("largest-keys", profile.largest, bytes);
}
