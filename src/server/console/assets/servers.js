// The table of servers, the metaservers, and the storage that each server uses.

import { byId, h, orNote, render, state } from "./dom.js";
import { UNKNOWN, bytes, duration, number, quantity } from "./format.js";

const SERVER_TONES = { up: "ok", suspected: "warning", dead: "warning", stopped: "warning", expected: "warning", leaving: "planned" };
const METASERVER_TONES = { active: "ok", standby: "neutral" };
const SPACE_TONES = { soft: "warning", high: "warning", hard: "critical" };

// Fewer servers need no filter.
const FILTERED_MIN = 10;

const isRunning = (server) => ["up", "leaving"].includes(server.health);

const replicasOf = (server) => server.primary_of + server.secondary_of + server.learner_of;

function health(server) {
  if (isRunning(server) && server.remark) return state(server.remark.tone, `${server.health}, ${server.remark.word}`);
  if (server.has_stale_replicas) return state("warning", `${server.health}, stale replicas`);
  const note = server.spare ? ", spare" : isRunning(server) && replicasOf(server) === 0 ? ", empty" : "";
  return state(SERVER_TONES[server.health] ?? "neutral", server.health + note);
}

// The size of stale replicas is not reported.
const size = (field) => (server) => (server.has_stale_replicas ? null : server[field]);

// `value` orders a column. `format` shows a number, and `cell` replaces the value altogether. A phone omits `minor` columns.
const COLUMNS = [
  { title: "Server", value: (it) => it.server },
  { title: "Host", value: (it) => it.host, wide: true },
  { title: "State", value: (it) => it.health, cell: health },
  { title: "Address", value: (it) => it.address ?? it.configured_address, wide: true, minor: true },
  { title: "Zone", value: (it) => it.zone, wide: true, minor: true },
  { title: "Version", value: (it) => it.version, minor: true },
  { title: "Uptime", value: (it) => it.uptime_seconds, format: duration },
  { title: "Primaries", value: (it) => it.primary_of, format: number, minor: true },
  { title: "Replicas", value: replicasOf, format: number },
  { title: "Keys", value: size("keys"), format: quantity, minor: true },
  { title: "Data", value: size("bytes"), format: bytes },
  { title: "Requests/s", value: (it) => it.requests_per_second, format: number },
];

const collator = new Intl.Collator("en", { numeric: true });
const filter = byId("server-filter");
let order = { column: COLUMNS[0], descending: false };
let servers = [];

filter.oninput = showTable;

function sortBy(column) {
  order = { column, descending: order.column === column ? !order.descending : Boolean(column.format) };
  showTable();
}

function compare(first, second) {
  const [a, b] = [first, second].map(order.column.value);
  if (a == null || b == null) return (a == null) - (b == null);
  return (typeof a === "number" ? a - b : collator.compare(a, b)) * (order.descending ? -1 : 1);
}

const classOf = (column) => [column.format && "number", column.wide && "wide", column.minor && "minor"].filter(Boolean).join(" ");

function heading(column) {
  const sort = order.column === column && (order.descending ? "descending" : "ascending");
  return h("th", { scope: "col", class: classOf(column), "aria-sort": sort },
    h("button", { type: "button", onclick: () => sortBy(column) }, column.title));
}

function row(server) {
  return h("tr", { key: server.server }, COLUMNS.map((column, index) => {
    const value = column.value(server);
    if (index === 0) return h("th", { scope: "row" }, value);
    const content = column.cell?.(server) ?? column.format?.(value) ?? value ?? UNKNOWN;
    return h("td", { class: classOf(column), "data-title": column.title }, content);
  }));
}

function showTable() {
  const wanted = filter.value.trim().toLowerCase();
  const matches = (server) => COLUMNS.some((it) => !it.format && String(it.value(server) ?? "").toLowerCase().includes(wanted));
  const rows = servers.filter(matches).sort(compare).map(row);
  const none = h("tr", {}, h("td", { class: "empty", colspan: COLUMNS.length }, "No server matches."));
  render(byId("servers"), h("thead", {}, h("tr", {}, COLUMNS.map(heading))), h("tbody", {}, rows.length > 0 ? rows : none));
}

export function showServers(cluster) {
  servers = cluster.servers;
  filter.hidden = servers.length < FILTERED_MIN && filter.value === "";
  showTable();
  render(byId("metaservers"), cluster.metaservers.map((it) => h("li", { key: it.metaserver },
    h("b", {}, `Metaserver ${it.metaserver}`),
    h("span", { title: it.address }, it.host ?? it.address),
    state(METASERVER_TONES[it.state] ?? "warning", it.witness && it.state === "standby" ? "witness" : it.state),
    !it.address && h("span", { class: "faint" }, "not in cluster.toml"))));
}

const share = (space) => (space ? space.used / Math.max(space.capacity, 1) : -1);

function usage({ label, host, space, note }) {
  const used = space && `${Math.floor(share(space) * 100)}% of ${bytes(space.capacity)} ${space.of}`;
  return h("li", { key: label },
    h("span", {}, label, host && h("span", { class: "faint" }, ` ${host}`)),
    h("span", { class: `bar ${SPACE_TONES[space?.level] ?? ""}`, "--share": Math.max(share(space), 0) }),
    h("span", { class: "faint" }, used ?? note));
}

export function showStorage(cluster) {
  const all = cluster.servers.map((it) => {
    const note = isRunning(it) && it.bytes != null ? `${bytes(it.bytes)}, no limit set` : "not reported";
    return { label: `Server ${it.server}`, host: it.host, space: it.space, note };
  });
  // The local disk does not limit a metaserver whose state is in etcd.
  if (cluster.metaserver && !cluster.in_etcd) {
    const active = cluster.metaservers.find((it) => it.state === "active");
    all.push({ label: `Metaserver ${active?.metaserver ?? ""}`, host: active?.host, space: cluster.metaserver.space });
  }
  // Whole percentages keep the order stable.
  const percent = (it) => Math.floor(share(it.space) * 100);
  render(byId("storage"), orNote(all.sort((a, b) => percent(b) - percent(a)).map(usage), "No servers."));
}
