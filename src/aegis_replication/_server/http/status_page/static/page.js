// Polls ui/state and draws it. Text from the cluster only ever becomes a text node or an attribute value.

const POLL_MS = 2000;
const TIMEOUT_MS = 12000; // the node itself may wait for several silent nodes in turn
const TOKEN = "aegis-token";
const SVG = "http://www.w3.org/2000/svg";

const byId = (id) => document.getElementById(id);
const drawnFrom = new Map(); // by element id: the JSON of the data that it shows
let shown = null; // the last state, with the time of its arrival
let timer;
let polls = 0;

// --- elements ---

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.flat(2).filter((child) => child !== null && child !== false));
  return element;
}

const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) => fill(document.createElementNS(SVG, tag), attributes, children);
const span = (classes, ...children) => html("span", { class: classes }, ...children);

/** Replace an element's content unless `data` is unchanged, so that the user's selection survives a poll. */
function draw(id, data, makeChildren) {
  const json = JSON.stringify(data);
  if (drawnFrom.get(id) === json) return;
  drawnFrom.set(id, json);
  byId(id).replaceChildren();
  fill(byId(id), {}, [makeChildren()]);
}

/** Return a table. Each column is [title, cell of a row, optional class]. */
function list(columns, rows) {
  const head = columns.map(([title, , kind = ""]) => html("th", { class: kind }, title));
  const cells = (row) => columns.map(([, cell, kind = ""]) => html("td", { class: kind }, cell(row) ?? "–"));
  return html("table", { class: "list" }, html("tr", {}, head), rows.map((row) => html("tr", {}, cells(row))));
}

// --- formats; each returns a dash for a missing value ---

const orDash = (format) => (value) => (value === null || value === undefined ? "–" : format(value));
const count = orDash((value) => Math.round(value).toLocaleString("en"));
const rough = orDash((value) => (value >= 100 ? count(value) : String(Number(value.toPrecision(2)))));
const compact = orDash((value) => value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 }));
const milliseconds = orDash((value) => `${rough(value)} ms`);
const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

function inUnits(units) {
  return orDash((value) => {
    const [scale, unit] = units.find(([least]) => value >= least) ?? units.at(-1);
    return `${rough(value / scale)} ${unit}`;
  });
}

const size = inUnits([[1e12, "TB"], [1e9, "GB"], [1e6, "MB"], [1e3, "kB"], [1, "B"]]);
const duration = inUnits([[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]]);

// --- summary ---

function verdictOf({ leader, problems, shards }) {
  if (leader === null) return ["No leader", "bad"];
  if (problems.length) return ["Degraded", "warn"];
  if (shards?.splitting.length) return ["Splitting", "accent"];
  if (shards?.merging.length) return ["Merging", "accent"];
  if (shards?.step_count) return ["Rebalancing", "accent"];
  return ["Healthy", "good"];
}

function showVerdict(text, tone) {
  if (byId("verdict").textContent !== text) byId("verdict").textContent = text; // screen readers announce each change
  byId("verdict").className = `badge ${tone}`;
  document.title = `${text} · ${shown?.cluster ?? "aegis"}`;
}

function problemList({ problems, notes }) {
  const remedy = ({ when, command }) => html("div", { class: "remedy" }, `${when}: `, html("code", {}, command));
  return [
    html("h2", {}, problems.length ? counted(problems.length, "problem") : "Notes"),
    html(
      "ul",
      {},
      problems.map(({ text, remedies }) => html("li", {}, text, remedies.map(remedy))),
      notes.map((note) => html("li", { class: "muted" }, note)),
    ),
  ];
}

function totals({ nodes, leader, is_sharded, shards, activity }) {
  const total = (title, value, tone = "") =>
    html("div", { class: "card" }, span("muted", title), html("strong", { class: tone }, value));
  const up = nodes.filter((node) => !node.error).length;
  const now = activity.at(-1);
  return [
    total("Nodes up", `${up} of ${nodes.length}`, up < nodes.length ? "bad" : ""),
    total(is_sharded ? "Catalog leader" : "Leader", leader ?? "none", leader === null ? "bad" : ""),
    is_sharded && [total("Shards", count(shards?.count)), total("Keys", count(shards?.keys))],
    total("Writes per second", rough(now?.writes_per_second)),
    total("Commit latency, p99", milliseconds(now?.p99_ms)),
  ];
}

// --- charts ---

const PLOT = { left: 40, right: 540, top: 8, bottom: 108 };

/** Return the smallest of 1, 2, 5, 10, 20, ... times a power of ten that is at least `value`. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= value);
}

/** Split values into runs of [index, value] that contain no gap. */
function runsOf(values) {
  const runs = [[]];
  values.forEach((value, index) => (value === null ? runs.push([]) : runs.at(-1).push([index, value])));
  return runs.filter((run) => run.length);
}

/** Return a card with a line for each series, which is [label, field of a point, tone]. */
function chart(title, series, format, { activity, slot_seconds }) {
  const { left, right, top, bottom } = PLOT;
  const values = (field) => activity.map((point) => point?.[field] ?? null);
  const highest = roundUp(Math.max(1, ...series.flatMap(([, field]) => values(field))));
  const width = (right - left) / activity.length;
  const x = (index) => left + (index + 1) * width;
  const y = (value) => bottom - ((bottom - top) * value) / highest;

  const levels = [0, highest / 2, highest].map((value) => [
    svg("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
    svg("text", { x: left - 7, y: y(value) + 4, "text-anchor": "end" }, compact(value)),
  ]);
  const minutes = Array.from({ length: Math.floor((activity.length * slot_seconds) / 60) + 1 }, (_, ago) => {
    const place = { x: right - (ago * 60 * width) / slot_seconds, y: bottom + 20 };
    return svg("text", { ...place, "text-anchor": ago ? "middle" : "end" }, ago ? `−${ago} min` : "now");
  });
  const lines = series.map(([, field, tone]) =>
    runsOf(values(field)).map((run) => {
      const [[first, level]] = run;
      if (run.length === 1) return svg("circle", { class: `dot ${tone}`, cx: x(first), cy: y(level), r: 2 });
      const path = `M${run.map(([index, value]) => `${x(index)},${y(value)}`).join("L")}`;
      const area = svg("path", { class: "area", d: `${path}V${bottom}H${x(first)}Z` });
      return svg("g", { class: tone }, area, svg("path", { class: "line", d: path }));
    }),
  );
  const slots = activity.map((point, index) => {
    if (point === null) return null;
    const column = { x: x(index) - width / 2, width };
    const tip = [`${(activity.length - index) * slot_seconds} s ago`];
    tip.push(...series.map(([label, field]) => `${label}: ${format(point[field])}`));
    if (point.missing.length) tip.push(`no samples from ${point.missing.join(", ")}`);
    return [
      point.missing.length > 0 && svg("rect", { ...column, class: "gap", y: bottom + 3, height: 3 }),
      svg("rect", { ...column, class: "slot", y: top, height: bottom - top }, svg("title", {}, tip.join("\n"))),
    ];
  });

  const latest = series.map(([label, field, tone]) => span(tone, `${label} ${format(values(field).at(-1))}`));
  const missing = [...new Set(activity.flatMap((point) => point?.missing ?? []))].sort();
  const canvas = { class: "chart", viewBox: `0 0 ${right + 4} ${bottom + 24}`, role: "img", "aria-label": title };
  return html(
    "div",
    { class: "card" },
    html("h2", {}, title, latest),
    svg("svg", canvas, levels, minutes, lines, slots),
    missing.length > 0 &&
      html("div", { class: "legend" }, span("", span("warn", "▬ "), `No samples from ${missing.join(", ")}`)),
  );
}

function charts(state) {
  const rates = [["requests", "requests_per_second", "second"], ["writes", "writes_per_second", "accent"]];
  const latencies = [["p99", "p99_ms", "second"], ["p50", "p50_ms", "accent"]];
  return [
    chart("Throughput per second", rates, rough, state),
    chart("Commit latency in ms", latencies, rough, state),
  ];
}

// --- nodes ---

const ROLE_TONES = { leader: "accent", follower: "muted", learner: "muted", unreachable: "bad" };
const STATE_TONES = { up: "good", draining: "warn", leaving: "warn" };

function nodeTable({ nodes, is_sharded }) {
  const badge = (text, tone) => text && span(`badge ${tone}`, text);
  const ofShards = [
    ["State", (node) => badge(node.state, STATE_TONES[node.state] ?? "bad")],
    ["Replicas", (node) => count(node.replicas), "number"],
    ["Leads", (node) => count(node.leads), "number"],
  ];
  const ofGroup = [
    ["Term", (node) => count(node.term), "number"],
    ["Applied", (node) => count(node.applied_index), "number"],
  ];
  const columns = [
    ["Node", (node) => node.node],
    [is_sharded ? "Catalog role" : "Role", (node) => badge(node.role, ROLE_TONES[node.role] ?? "warn")],
    ...(is_sharded ? ofShards : ofGroup),
    ["Lag, entries", (node) => count(is_sharded ? node.shard_lag_entries : node.lag_entries), "number"],
    ["Flush p99", (node) => milliseconds(node.flush_p99_ms), "number"],
    ["Store", (node) => node.store],
    ["Data", (node) => size(node.live_bytes), "number"],
    ["Uptime", (node) => duration(node.uptime_s), "number"],
    ["Version", (node) => node.version],
    ["Address", (node) => (node.address === "?" ? null : node.address), "muted"],
  ];
  return list(columns, nodes);
}

// --- shards ---

// By the sign that `aegis shard map` prints: symbol, classes and meaning.
const MARKS = {
  L: ["L", "leader", "leader"],
  o: ["•", "accent", "follower"],
  "+": ["+", "good arriving", "being added"],
  "-": ["−", "warn", "being removed"],
  "!": ["!", "bad", "missing"],
  ".": ["·", "none", "no replica"],
};

/** Return the cell of a replica. With two signs, such as "L-", the second one sets the color. */
function mark(signs) {
  const parts = [...signs].map((sign) => MARKS[sign]);
  const attributes = { class: `mark ${parts.at(-1)[1]}`, title: parts.map((part) => part[2]).join(", ") };
  return html("span", attributes, parts.map((part) => part[0]));
}

function shardSummary(shards) {
  const parts = [
    `by ${shards.strategy}`,
    `${counted(shards.replication_factor, "replica")} each`,
    size(shards.size_bytes),
    `${counted(shards.moves, "move")}, ${counted(shards.splits, "split")} and ${counted(shards.merges, "merge")} so far`,
    shards.step_count && `${count(shards.step_count)} pending, about ${duration(Math.max(shards.remaining_s, 1))} left`,
    shards.rows.length < shards.count && `${shards.rows.length} shown; aegis shard map lists all`,
  ];
  return parts.filter(Boolean).join(" · ");
}

function shardMap({ rows, nodes, strategy, splitting, merging }) {
  const line = (title, cell) => html("tr", {}, html("th", { scope: "row" }, title), rows.map(cell));
  const fact = (text) => html("td", { class: "fact muted", title: text }, text);
  const change = (id) => (splitting.includes(id) && "splitting") || (merging.includes(id) && "merging");
  const name = ({ id }) => (change(id) ? span("badge accent", `${id} ${change(id)}`) : id);
  return html(
    "table",
    { class: "map" },
    line("Shard", (row) => html("th", { scope: "col" }, name(row))),
    nodes.map((node, index) => line(node, (row) => html("td", {}, mark(row.marks[index])))),
    line("Keys", (row) => fact(compact(row.keys))),
    line("Size", (row) => fact(size(row.size_bytes))),
    line("Requests/s", (row) => fact(compact(row.load))),
    strategy === "range" && line("First key", (row) => fact(row.start || "–")),
    line("Last change", (row) => html("td", { class: "fact reason muted" }, row.why || "–")),
  );
}

function moveTable({ steps, step_count }) {
  function progress({ copied_bytes, size_bytes }) {
    if (copied_bytes === null) return span("muted", "planned");
    const bar = html("progress", { value: copied_bytes, max: Math.max(size_bytes, 1) });
    return [bar, `${size(copied_bytes)} of ${size(size_bytes)}`];
  }
  const columns = [
    ["Shard", (step) => step.shard],
    ["Move", (step) => `${step.what}: ${step.sources.join(", ") || "new"} → ${step.targets.join(", ") || "dropped"}`],
    ["Progress", progress],
    ["Reason", (step) => step.why, "muted"],
  ];
  const more = step_count - steps.length;
  return [
    steps.length > 0 && list(columns, steps),
    more > 0 && html("div", { class: "legend" }, `and ${count(more)} more`),
  ];
}

function showShards({ is_sharded, shards }) {
  byId("shards").hidden = !is_sharded;
  byId("shard-legend").hidden = !shards;
  byId("shard-summary").textContent = shards ? shardSummary(shards) : "unknown until the catalog's leader answers";
  draw("shard-map", shards, () => shards && shardMap(shards));
  draw("moves", shards, () => shards && moveTable(shards));
}

// --- the three views: the state, the sign-in form, and the loss of this page's node ---

function showState(state) {
  shown = { ...state, time: new Date().toLocaleTimeString() };
  const [verdict, tone] = verdictOf(state);
  showView("state");
  showVerdict(verdict, tone);
  byId("cluster").textContent = state.cluster === "aegis" ? "" : state.cluster;
  byId("source").textContent = `seen from ${state.node} at ${shown.time}`;
  byId("problems").hidden = !state.problems.length && !state.notes.length;
  byId("problems").className = `card ${state.problems.length ? tone : "muted"}`;
  draw("problems", [state.problems, state.notes], () => problemList(state));
  draw("totals", state, () => totals(state));
  draw("charts", state.activity, () => charts(state));
  draw("nodes", state.nodes, () => nodeTable(state));
  showShards(state);
}

function showSignIn() {
  byId("refusal").textContent = sessionStorage.getItem(TOKEN) ? "This token is unknown or revoked." : "";
  sessionStorage.removeItem(TOKEN);
  shown = null;
  byId("cluster").textContent = byId("source").textContent = "";
  showView("sign-in");
  showVerdict("Signed out", "muted");
  byId("token").focus();
}

function showOffline(reason) {
  const age = shown ? ` The state below is from ${shown.time}; the rest of the cluster may be fine.` : "";
  byId("offline").textContent = `${reason}.${age} Open /ui on another node, or run aegis status. Retrying…`;
  showView("offline");
  showVerdict("Disconnected", "bad");
}

function showView(view) {
  const main = document.querySelector("main");
  main.hidden = shown === null;
  main.classList.toggle("stale", view === "offline");
  byId("offline").hidden = view !== "offline";
  byId("sign-in").hidden = view !== "sign-in";
  byId("sign-out").hidden = !sessionStorage.getItem(TOKEN);
}

// --- polling ---

/** Return the status code and body of ui/state. The status is 0 if the node doesn't answer. */
async function fetchState() {
  const token = sessionStorage.getItem(TOKEN);
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  try {
    const response = await fetch("ui/state", { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
    return { status: response.status, body: await response.json() };
  } catch {
    return { status: 0, body: { error: `${shown?.node ?? "The node"}, which serves this page, doesn't answer` } };
  }
}

async function poll() {
  clearTimeout(timer);
  const number = ++polls;
  const { status, body } = await fetchState();
  if (number !== polls) return; // a later poll has begun, perhaps with another token
  if (status === 401) return showSignIn(); // no retry: each one would count as an authentication failure
  timer = setTimeout(poll, POLL_MS);
  if (status === 200) showState(body);
  else showOffline(body.error ?? `The answer has status ${status}`);
}

byId("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem(TOKEN, byId("token").value.trim());
  byId("token").value = "";
  poll();
});
byId("sign-out").addEventListener("click", () => {
  sessionStorage.removeItem(TOKEN);
  location.reload();
});
// Browsers slow down the timers of a hidden tab, so poll at once when the tab is shown again.
document.addEventListener("visibilitychange", () => {
  if (!document.hidden && byId("sign-in").hidden) poll();
});
draw("shard-legend", null, () => [..."Lo+-!"].map((sign) => span("", mark(sign), MARKS[sign][2])));
poll();
