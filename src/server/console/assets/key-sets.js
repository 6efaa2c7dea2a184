// The map of key sets, and the list of the hottest ones.

import { byId, h, orNote, render } from "./dom.js";
import { bytes, counted, number } from "./format.js";

// Larger maps have small cells without numbers.
const NUMBERED_MAX = 256;

const map = byId("sets");
const highlighted = byId("set-server");
// `[state, servers with the primary first, keys, bytes]` by the number of the key set.
let sets = [];
let selected = null;
let shownContent = null;

highlighted.onchange = showMap;

map.onclick = ({ target }) => {
  if (target !== map) select([...map.children].indexOf(target));
};

map.onkeydown = (event) => {
  const columns = getComputedStyle(map).gridTemplateColumns.split(" ").length;
  const steps = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns, Home: -sets.length, End: sets.length };
  if (!(event.key in steps) || sets.length === 0) return;
  event.preventDefault();
  select(Math.min(Math.max(selected === null ? 0 : selected + steps[event.key], 0), sets.length - 1));
};

function select(set) {
  selected = set;
  map.setAttribute("aria-activedescendant", `set-${set}`);
  showMap();
  map.children[set]?.scrollIntoView({ block: "nearest" });
}

function describe(set) {
  const [state, [primary, ...secondaries]] = sets[set];
  if (primary === undefined) return `Key set ${set}: ${state}; no replicas`;
  const others = ["no secondary", `secondary on server ${secondaries}`][secondaries.length] ??
    `secondaries on servers ${secondaries.join(", ")}`;
  return `Key set ${set}: ${state}; primary on server ${primary}, ${others}`;
}

function detail() {
  if (!sets[selected]) return "Select a key set to see its replicas.";
  const [, , keys, size] = sets[selected];
  return describe(selected) + (keys == null ? "" : `; about ${counted(keys, "key")}, ${bytes(size)}`);
}

function showMap() {
  render(byId("set-detail"), detail());
  const server = highlighted.value && Number(highlighted.value);
  // Comparing thousands of cells is slow on a phone, and they rarely change.
  const content = JSON.stringify([server, selected, sets.map(([state, servers]) => [state, servers])]);
  if (content === shownContent) return;
  shownContent = content;
  const role = (servers) => (!server ? "" : servers[0] === server ? "primary" : servers.includes(server) ? "secondary" : "absent");
  const isNumbered = sets.length <= NUMBERED_MAX;
  map.classList.toggle("dense", !isNumbered);
  render(map, sets.map(([state, servers], set) => h("div", {
    id: `set-${set}`,
    class: `cell ${state} ${role(servers)}`,
    role: "option",
    title: describe(set),
    "aria-label": describe(set),
    "aria-selected": String(set === selected),
  }, isNumbered && set)));
  const entry = (kind, count, text) => h("li", { key: kind }, h("span", { class: `cell ${kind}` }), `${number(count)} ${text}`);
  const states = new Set(["healthy", ...sets.map(([state]) => state).sort()]);
  const roles = server ? ["primary", "secondary"] : [];
  render(byId("set-legend"),
    [...states].map((state) => entry(state, sets.filter((it) => it[0] === state).length, state)),
    roles.map((it) => entry(`healthy ${it}`, sets.filter((set) => role(set[1]) === it).length, `${it} on server ${server}`)));
}

export function showKeySets(cluster) {
  sets = cluster.sets;
  render(highlighted, h("option", { value: "" }, "All servers"),
    cluster.servers.map(({ server, host }) => h("option", { key: server, value: server }, `Server ${server}`, host && ` on ${host}`)));
  showMap();
}

export function showHottest(cluster) {
  const hottest = (cluster.hottest ?? []).filter((it) => it.requests_per_second > 0);
  const highest = Math.max(1, ...hottest.map((it) => it.requests_per_second));
  // Rows have no keys: they stay in place while the ranking changes.
  const row = (it) => h("li", {},
    h("button", { type: "button", class: "link", onclick: () => select(it.set) }, `Key set ${it.set}`),
    h("span", { class: "bar", "--share": it.requests_per_second / highest }),
    h("span", { class: "faint" }, `${number(it.requests_per_second)}/s · ${bytes(it.bytes_per_second)}/s`));
  render(byId("hottest"), orNote(hottest.map(row), "No recent requests."));
}
