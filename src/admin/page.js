// The status page's script. It polls the node's diagnosis every two seconds and renders it.
//
// - Text from the node may contain attacker-controlled input, so it is only ever inserted through
//   `textContent`.
// - Elements are reused across updates, which preserves the focus, selection and scroll position.
// - The node performs the diagnosis. This script only summarizes the reports.

const EVERY_MS = 2000;
const PATIENCE_MS = 10_000;
/// A leader counts as active if a majority acknowledged it within this time. See
/// `Status::leads_a_quorum`.
const FRESH_MS = 1000;
const SECONDS = 120;
const ELECTIONS_MAX = 10;
const TEXT_MAX = 1000;
const HEADLINE_MAX = 240;
/// Table cells longer than this may wrap at any character.
const LINE_MAX = 28;

const $ = (id) => document.getElementById(id);

// ---- Formatting

// Invisible, control and bidirectional characters, which are shown as escapes.
const UNSEEN = /[\u0000-\u001f\u007f-\u009f\u00ad\u061c\u180e\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]/g;

function visible(text, most = TEXT_MAX) {
  const all = String(text ?? "");
  const short = all.length > most ? `${all.slice(0, most - 1)}…` : all;
  return short.replace(UNSEEN, (letter) => `\\u${letter.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

const isNumber = (value) => Number.isFinite(value);
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const rough = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });
const count = (number, noun) => `${whole.format(number)} ${noun}${number === 1 ? "" : "s"}`;
const about = (number) => (number < 100 ? rough : whole).format(number);
const delay = (us) => (us < 1e6 ? `${about(us / 1000)} ms` : `${about(us / 1e6)} s`);

function space(bytes) {
  const units = ["bytes", "kB", "MB", "GB", "TB", "PB"];
  const unit = bytes < 1000 ? 0 : Math.min(Math.floor(Math.log10(bytes) / 3), units.length - 1);
  return `${about(bytes / 1000 ** unit)} ${units[unit]}`;
}

function lapse(seconds) {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

/// Formats a time in UTC, to match the node's log.
const clock = (ms) => `${new Date(ms).toISOString().slice(11, 19)} UTC`;

/// "node 1", "nodes 1 and 2", "nodes 1, 2 and 3".
function nodes(members) {
  const ids = members.map((member) => visible(member.id));
  if (ids.length < 2) return `node ${ids}`;
  return `nodes ${ids.slice(0, -1).join(", ")} and ${ids.at(-1)}`;
}

const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

// ---- Summarizing the reports

/// Builds the cluster view for eventual mode, which has no leader.
function understandReplicas({ replicas, findings, from, silent = {} }) {
  const statuses = new Map(replicas.map((status) => [String(status.id), status]));
  const addresses = Object.assign({}, ...replicas.map((status) => status.members));
  const ids = new Set([...Object.keys(addresses), ...Object.keys(silent), ...statuses.keys()]);
  const members = [...ids].sort((a, b) => a - b || (a < b ? -1 : 1)).map((id) => ({
    id, status: statuses.get(id), address: addresses[id] ?? silent[id]?.addr, silence: silent[id]?.reason, belongs: true,
  }));
  return {
    from: visible(from ?? "?"), cluster: visible(replicas[0].cluster || "sixbells"),
    findings: (findings ?? []).filter(Boolean), members, reports: [], isEventual: true,
  };
}

/// Builds the cluster view. Any field of the response may be missing.
function understand(answer) {
  const replicas = (answer.replicas ?? []).filter((status) => status?.id != null);
  if (replicas.length) return understandReplicas({ ...answer, replicas });
  const reports = (answer.reports ?? []).filter((report) => report?.status?.id != null);
  const statuses = new Map(reports.map((report) => [String(report.status.id), report]));
  const from = statuses.get(String(answer.from));
  const byTerm = reports.toSorted((a, b) => (b.status.term ?? 0) - (a.status.term ?? 0));
  const claims = byTerm.filter((report) => report.status.role === "leader");
  const answered = ({ status }) => isNumber(status.quorum_ack_age_ms) && status.quorum_ack_age_ms < FRESH_MS;
  const leader = claims.find(answered);
  // Take the membership from the leader, or else from the member with the highest term.
  const best = leader ?? claims[0] ?? byTerm[0];
  const members = membersOf(best, from, statuses, answer.silent ?? {}, leader);
  // The leader may be in contact with its followers even though its report is missing.
  const heard = leader ? null : members.find((member) => !member.report && member.id === String(best?.status.leader));
  return {
    from: visible(answer.from ?? "?"),
    cluster: visible(best?.status.cluster || "sixbells"),
    findings: (answer.findings ?? []).filter(Boolean),
    forms: !Object.keys(best?.status.voters ?? {}).length,
    charted: best,
    date: from?.date_ms,
    leader, heard, members, reports,
  };
}

function membersOf(best, from, statuses, silent, leader) {
  const known = { ...best?.status.learners, ...best?.status.voters };
  // Before bootstrap there is no membership, so show the configured peers.
  const expected = Object.keys(known).length ? known : from?.peers ?? {};
  const ids = new Set([...Object.keys(expected), ...Object.keys(silent), ...statuses.keys()]);
  const sorted = [...ids].sort((a, b) => a - b || (a < b ? -1 : 1));
  return sorted.map((id) => {
    const report = statuses.get(id);
    const place = expected[id] ?? silent[id] ?? report?.peers?.[id];
    return {
      id, report,
      status: report?.status,
      address: place?.addr ?? place,
      belongs: Object.hasOwn(expected, id),
      leads: report != null && report === leader,
      silence: report ? null : silent[id]?.reason ?? "",
      way: leader?.ways?.[id],
      lag: report && report === leader ? 0 : leader?.status.lag?.[id],
    };
  });
}

/// Returns whether a member still acts as leader although it has lost its quorum.
const isCutOff = ({ status, leads }) => status?.role === "leader" && !leads && status.quorum_ack_age_ms != null;

const summaryOf = ({ summary, cause }) => summary || cause || "Unknown problem.";

function judgeReplicas({ members, findings: [first] }) {
  const answering = members.filter(({ status }) => status);
  const isServing = answering.some(({ status }) => !status.fault && !status.outdated);
  const waiting = Math.max(0, ...answering.map(({ status }) => status.tentative).filter(isNumber));
  const answers = `${answering.length} of ${members.length} members responded`;
  const standing = waiting ? `${count(waiting, "operation")} ${waiting === 1 ? "is" : "are"} still tentative.` : "";
  if (!first && answering.length === members.length) return { tone: "well", sentence: `Healthy: ${answers}.`, standing };
  const sentence = first ? visible(summaryOf(first), HEADLINE_MAX) : `${capital(answers)}.`;
  return { tone: isServing ? "trouble" : "down", sentence, standing: `${first ? `${capital(answers)}. ` : ""}${standing}`.trim() };
}

/// Summarizes the cluster's health as a headline, and a second sentence about the impact.
function judge(view) {
  if (view.isEventual) return judgeReplicas(view);
  const members = view.members.filter((member) => member.belongs);
  const silent = members.filter((member) => !member.report);
  const answering = members.length - silent.length;
  const answers = `${answering} of ${members.length} members responded`;
  const leads = view.leader ? `node ${visible(view.leader.status.id)} is the leader`
    : view.heard && `node ${visible(view.heard.id)} is the leader according to other members`;
  const isAlone = answering * 2 <= members.length;
  const standing = leads ? `${capital(leads)}. Members responding: ${answering} of ${members.length}.`
    : isAlone ? `Node ${view.from} sees no leader, and only ${answers}. The rest of the cluster may be healthy; check another member's admin page.`
    : `Writes and linearizable reads are unavailable until a leader is elected. ${capital(answers)}.`;
  const tone = leads ? "trouble" : "down";
  const [first] = view.findings;
  if (first) return { tone, sentence: visible(summaryOf(first), HEADLINE_MAX), standing };

  const stopped = members.filter(({ status }) => status?.role === "stopped" || status?.fault);
  const outdated = members.find(isCutOff);
  const warned = members.find(({ status }) => status?.warnings?.length);
  if (!members.length) return { tone: "trouble", sentence: `Node ${view.from} is not a member of a cluster yet.`, standing: "" };
  if (view.forms) return { tone: "trouble", sentence: `The cluster has not formed yet: ${answers}.`, standing: "" };
  if (!leads) return { tone, sentence: "The cluster has no leader.", standing };
  if (stopped.length) return { tone, sentence: `${capital(nodes(stopped))} stopped.`, standing };
  if (silent.length) return { tone, sentence: `${capital(nodes(silent))} ${silent.length === 1 ? "is" : "are"} not responding.`, standing };
  if (outdated) return { tone, sentence: `Node ${visible(outdated.id)} still acts as leader, but has lost its quorum.`, standing };
  if (warned) return { tone, sentence: `Node ${visible(warned.id)} warns: ${visible(warned.status.warnings[0], HEADLINE_MAX)}`, standing };
  const company = members.length === 1 ? "and is the only member" : answers;
  return { tone: "well", sentence: `Healthy: ${leads}, ${company}.`, standing: "" };
}

/// Returns the elections that the members' samples cover, newest first.
///
/// Times are relative to the response, so clock skew does not affect them.
function electionsOf(reports) {
  const found = new Map(), older = new Set();
  for (const { seconds } of reports) {
    if (!seconds?.length) continue;
    let term = seconds[0].term, without = 0;
    if (seconds[0].leader != null) older.add(term);
    seconds.forEach((second, i) => {
      if (second.leader == null) return void (without += 1);
      const ago = seconds.length - 1 - i;
      if (second.term !== term && !(found.get(second.term)?.ago >= ago)) {
        found.set(second.term, { term: second.term, leader: second.leader, ago, without });
      }
      term = second.term;
      without = 0;
    });
  }
  return [...found.values()].filter(({ term }) => !older.has(term)).sort((a, b) => a.ago - b.ago);
}

/// Returns for how many seconds no member has known a leader, and how many terms have started
/// since.
function leaderless(reports) {
  const gaps = reports.filter(({ seconds }) => seconds?.length).map(({ seconds }) => {
    const last = seconds.findLastIndex((second) => second.leader != null);
    return { length: seconds.length - 1 - last, isWhole: last < 0, terms: seconds.at(-1).term - seconds[Math.max(last, 0)].term };
  });
  return gaps.sort((a, b) => a.length - b.length)[0];
}

// ---- Elements

function element(tag, name = "", ...children) {
  const made = document.createElement(tag);
  if (name) made.className = name;
  made.append(...children);
  return made;
}

/// Updates a text node in place, which preserves any selection in it.
function write(place, text) {
  if (place.textContent === text) return;
  (place.firstChild ?? place).textContent = text;
}

/// Reconciles the children of `parent` with `items` by key, reusing existing elements.
function keep(parent, items, keyOf, make, fill) {
  const keys = items.map((item, i) => String(keyOf(item, i)));
  const old = new Map();
  for (const child of [...parent.children]) {
    if (keys.includes(child.dataset.key)) old.set(child.dataset.key, child);
    else child.remove();
  }
  items.forEach((item, i) => {
    const child = old.get(keys[i]) ?? make(item);
    child.dataset.key = keys[i];
    if (parent.children[i] !== child) parent.insertBefore(child, parent.children[i] ?? null);
    fill(child, item);
  });
}

const sizeOf = (node) => node.length ?? node.childNodes.length;

/// Runs `change`, and then restores the text selection.
function withSelection(change) {
  const selection = getSelection();
  const { anchorNode, anchorOffset, focusNode, focusOffset, isCollapsed } = selection;
  if (isCollapsed) return change();
  const ends = [[anchorNode, anchorOffset], [focusNode, focusOffset]];
  const wasAtEnd = ends.map(([node, offset]) => offset === sizeOf(node));
  change();
  if (!ends.every(([node]) => node.isConnected)) return;
  const [anchor, focus] = ends.map(([node, offset], i) => (wasAtEnd[i] ? sizeOf(node) : Math.min(offset, sizeOf(node))));
  if (selection.anchorNode === anchorNode && selection.anchorOffset === anchor &&
      selection.focusNode === focusNode && selection.focusOffset === focus) return;
  selection.setBaseAndExtent(anchorNode, anchor, focusNode, focus);
}

// ---- Page sections

const ICON = {
  well: ["#2f8f63", "M10 16.5l4 4 8-9"],
  trouble: ["#b07514", "M16 8.5v9M16 23v.1"],
  down: ["#d03a58", "M11 11l10 10m0-10L11 21"],
  lost: ["#7b808b", "M10 16h12"],
};

/// Sets the page's colour, title and icon, so that a problem is visible in a background tab.
function setTone(tone, title) {
  if (document.title !== title) document.title = title;
  if (document.body.dataset.tone === tone) return;
  document.body.dataset.tone = tone;
  const [colour, path] = ICON[tone];
  const drawing = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32"><circle cx="16" cy="16" r="16" fill="${colour}"/>` +
    `<path d="${path}" fill="none" stroke="#fff" stroke-width="3.5" stroke-linecap="round" stroke-linejoin="round"/></svg>`;
  $("icon").href = `data:image/svg+xml,${encodeURIComponent(drawing)}`;
}

function makeFinding() {
  const list = element("dl", "",
    element("dt", "", "Next step"), element("dd", "next"),
    element("dt", "", "Evidence"), element("dd", "", element("ul", "evidence")),
    element("dt", "", "Runbook"), element("dd", "", element("code")));
  list.querySelector("ul").setAttribute("role", "list");
  return element("li", "finding", element("h3"), list);
}

function fillLines(list, lines) {
  keep(list, lines, (_, i) => i, () => element("li"), (line, text) => write(line, visible(text)));
}

function drawFindings(findings) {
  $("trouble").hidden = !findings.length;
  // A single finding needs no title, because the headline already shows it.
  const isSaid = findings.length === 1 && summaryOf(findings[0]).length <= HEADLINE_MAX;
  $("trouble").classList.toggle("said", isSaid);
  write($("trouble-title"), findings.length === 1 ? "What to do" : "Problems, most likely cause first");
  const seen = new Map();
  // Two findings may have the same cause, on different nodes.
  const keyOf = ({ cause }) => {
    seen.set(cause, (seen.get(cause) ?? 0) + 1);
    return `${cause} ${seen.get(cause)}`;
  };
  keep($("findings"), findings, keyOf, makeFinding, (item, finding) => {
    const evidence = finding.evidence ?? [];
    write(item.querySelector("h3"), visible(summaryOf(finding)));
    write(item.querySelector(".next"), visible(finding.next) || "Read the runbook.");
    write(item.querySelector("code"), `docs/runbook.md${finding.cause ? `#${visible(finding.cause)}` : ""}`);
    fillLines(item.querySelector(".evidence"), evidence.length ? evidence : ["none"]);
  });
}

function roleOf(member) {
  const { status, belongs, leads } = member;
  if (!status) return ["unreachable", true];
  if (status.role === "stopped" || status.fault) return ["stopped", true];
  if (status.outdated) return ["needs an upgrade", true];
  if (!status.role) return ["accepting writes", false];
  if (isCutOff(member)) return ["leader (no quorum)", true];
  if (status.role === "leader" && !leads) return ["leader (unconfirmed)", false];
  return [belongs ? visible(status.role) : `${visible(status.role)}, not a member`, false];
}

/// Returns the highest p99 fsync latency of the last ten seconds.
function syncOf(report) {
  const syncs = (report?.seconds ?? []).slice(-10).map((second) => second.sync_p99_us).filter(isNumber);
  return syncs.length ? delay(Math.max(...syncs)) : null;
}

function notesOf({ status, report, silence, way }) {
  const notes = [];
  if (silence) notes.push(silence);
  if (status?.fault) notes.push(status.fault);
  if (status?.outdated) notes.push(status.outdated);
  if (report && way?.Err) notes.push(`no response to the leader: ${way.Err}`);
  notes.push(...status?.warnings ?? []);
  if (report?.up_ms < 120_000) notes.push(`started ${lapse(report.up_ms / 1000)} ago`);
  return notes;
}

const number = (value) => (isNumber(value) ? whole.format(value) : null);

/// Formats the member that is blocking finality, and for how long.
const waitsOf = (waits) => (waits ? `node ${visible(waits.node)}, ${lapse(waits.ms / 1000)}` : null);

const REPLICA_COLUMNS = [
  ["Node", "", (member) => visible(member.id)],
  ["Address", "address", (member) => visible(member.address)],
  ["Role", "role", (member) => roleOf(member)[0]],
  ["App version", "number", ({ status }) => number(status?.release)],
  ["Final", "number", ({ status }) => number(status?.stable)],
  ["Tentative", "number", ({ status }) => number(status?.tentative)],
  ["Revocations", "number", ({ status }) => number(status?.revoked)],
  ["Waiting for", "", ({ status }) => waitsOf(status?.waits)],
  ["Warnings", "notes", null],
];

/// Each column's heading, CSS class and formatter. A formatter returns null for an unknown value.
const COLUMNS = [
  ["Node", "", (member) => visible(member.id)],
  ["Address", "address", (member) => visible(member.address)],
  ["Role", "role", (member) => roleOf(member)[0]],
  ["Term", "number", ({ status }) => number(status?.term)],
  ["Applied", "number", ({ status }) => number(status?.applied?.index)],
  ["Lag", "number", ({ lag }) => (isNumber(lag) ? whole.format(lag) : null)],
  ["Round trip", "number", ({ way }) => (isNumber(way?.Ok) ? delay(way.Ok) : way?.Err ? "none" : null)],
  ["fsync p99", "number", ({ report }) => syncOf(report)],
  ["Free disk space", "number", ({ report }) => (isNumber(report?.disk_free_bytes) ? space(report.disk_free_bytes) : null)],
  ["Warnings", "notes", null],
];

let columns = null;

function setColumns(next) {
  if (columns === next) return;
  columns = next;
  $("members").replaceChildren();
  $("columns").replaceChildren(...columns.map(([name, kind]) => {
    const head = element("th", kind === "number" ? kind : "", name);
    head.scope = "col";
    head.setAttribute("role", "columnheader");
    return head;
  }));
}

function makeMember() {
  const row = element("tr");
  row.setAttribute("role", "row");
  columns.forEach(([name, kind], i) => {
    const cell = element(i ? "td" : "th", kind);
    cell.setAttribute("role", i ? "cell" : "rowheader");
    if (!i) cell.scope = "row";
    cell.dataset.label = name;
    if (kind === "notes") cell.append(element("ul"));
    row.append(cell);
  });
  return row;
}

function fillMember(row, member) {
  columns.forEach(([, kind, textOf], i) => {
    const cell = row.children[i];
    if (!textOf) return;
    const text = textOf(member);
    write(cell, text || "–");
    cell.classList.toggle("none", !text);
    cell.classList.toggle("long", text?.length > LINE_MAX);
    if (kind !== "role") return;
    const [role, isBad] = roleOf(member);
    cell.classList.toggle("bad", isBad);
    cell.dataset.role = role;
  });
  const notes = notesOf(member);
  row.lastChild.classList.toggle("none", !notes.length);
  fillLines(row.lastChild.firstChild, notes.length ? notes : ["none"]);
}

function drawElections({ reports, leader }, now) {
  const elections = electionsOf(reports);
  const lines = elections.slice(0, ELECTIONS_MAX).map(({ term, leader, ago, without }) => ({
    key: term,
    when: `${clock(now - ago * 1000)}, ${lapse(ago)} ago`,
    what: `Node ${visible(leader)} was elected in term ${whole.format(term)}` +
      (without ? `, after ${lapse(without)} without a leader.` : "."),
  }));
  const gap = leader ? null : leaderless(reports);
  if (gap?.length) {
    const terms = gap.terms > 0 ? ` ${count(gap.terms, "election")} produced no leader.` : "";
    lines.unshift({
      key: "now",
      when: `since ${gap.isWhole ? "before " : ""}${clock(now - gap.length * 1000)}`,
      what: `No leader for ${gap.isWhole ? "at least " : ""}${lapse(gap.length)}.${terms}`,
    });
  }
  if (elections.length > ELECTIONS_MAX) lines.push({ key: "more", when: "", what: `And ${elections.length - ELECTIONS_MAX} earlier.` });
  const remembered = Math.max(0, ...reports.map(({ seconds }) => seconds?.length ?? 0));
  if (!lines.length) lines.push({ key: "none", when: "", what: `None in the last ${lapse(remembered)}.` });
  keep($("elections"), lines, (line) => line.key, () => element("li", "", element("span", "when"), element("span")), (item, line) => {
    write(item.firstChild, line.when);
    write(item.lastChild, line.what);
  });
}

// ---- Charts

const HEIGHT = 100;

/// Each series has a name, a CSS class, and a function that reads its value from a sample.
const CHARTS = [
  {
    title: "Commands per second",
    series: [["", "low", (second) => second.commands]],
    words: (value) => whole.format(value),
    sentence: ([values]) => {
      const failed = (name) => values.seconds.reduce((sum, second) => sum + (second[name] ?? 0), 0);
      const losses = ["refused", "failed"].filter(failed).map((name) => ` ${whole.format(failed(name))} ${name}.`).join("");
      return `Between ${whole.format(values.least)} and ${whole.format(values.most)}, on average ${whole.format(values.mean)}.${losses}`;
    },
  },
  {
    title: "Write latency",
    series: [["p50", "low", (second) => second.commit_p50_us], ["p99", "high", (second) => second.commit_p99_us]],
    words: delay,
    sentence: ([low, high]) => `The p50 was at most ${delay(low.most)}, the p99 at most ${delay(high.most)}.`,
  },
];

/// The selected sample, in seconds before the latest one. Both charts share it.
let cursor = null;

function vector(tag, kind) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  if (kind) made.setAttribute("class", kind);
  return made;
}

function makeChart(chart) {
  const picture = vector("svg");
  picture.setAttribute("viewBox", `0 0 ${SECONDS - 1} ${HEIGHT}`);
  picture.setAttribute("preserveAspectRatio", "none");
  picture.setAttribute("aria-hidden", "true");
  const grid = vector("path", "grid");
  grid.setAttribute("d", `M0 0H${SECONDS - 1}M0 ${HEIGHT / 2}H${SECONDS - 1}M0 ${HEIGHT}H${SECONDS - 1}`);
  picture.append(grid, ...chart.series.length === 1 ? [vector("path", "under")] : [], ...chart.series.map(([, kind]) => vector("path", kind)));
  const line = element("div", "cursor");
  const plot = element("div", "plot", picture, line);
  // The slider role lets screen reader users step through the samples with the arrow keys.
  const roles = { role: "slider", tabindex: 0, "aria-label": `${chart.title}, second by second`, "aria-orientation": "horizontal",
    "aria-valuemin": 1 - SECONDS, "aria-valuemax": 0 };
  for (const [name, value] of Object.entries(roles)) plot.setAttribute(name, value);
  listen(plot);
  const values = element("p", "values");
  for (const [name, kind] of chart.series) {
    values.append(element("span", "", element("i", `key ${kind}`), name && `${name} `, element("b")), " ");
  }
  values.append(element("span", "when"));
  const frame = element("div", "frame",
    element("div", "scale", element("span"), element("span"), element("span")), plot,
    element("div", "times", element("span", "", "2 min ago"), element("span", "", "1 min ago"), element("span", "", "now")));
  for (const part of [frame.firstChild, frame.lastChild]) part.setAttribute("aria-hidden", "true");
  return element("div", "chart", element("h3", "", chart.title), values, frame, element("p", "words"));
}

function listen(plot) {
  const move = (event) => {
    const box = plot.getBoundingClientRect();
    const part = Math.min(Math.max((event.clientX - box.x) / box.width, 0), 1);
    point(Math.round((1 - part) * (SECONDS - 1)));
  };
  plot.addEventListener("pointermove", move);
  plot.addEventListener("pointerdown", move);
  // Lifting a finger also fires this event, so only a mouse clears the cursor.
  plot.addEventListener("pointerleave", (event) => event.pointerType === "mouse" && point(null));
  plot.addEventListener("pointercancel", () => point(null));
  plot.addEventListener("blur", (event) => event.relatedTarget?.className === "plot" || point(null));
  plot.addEventListener("keydown", (event) => {
    const steps = { ArrowLeft: 1, ArrowDown: 1, ArrowRight: -1, ArrowUp: -1, PageUp: -10, PageDown: 10, Home: SECONDS, End: -SECONDS };
    if (event.key === "Escape") return point(null);
    if (!(event.key in steps) || event.ctrlKey || event.altKey || event.metaKey) return;
    event.preventDefault();
    point(Math.min(Math.max((cursor ?? 0) + steps[event.key], 0), SECONDS - 1));
  });
}

/// Moves the cursor and announces it to screen readers. Ordinary updates are not announced, because
/// they would interrupt constantly.
function point(ago) {
  cursor = ago;
  drawCharts();
  for (const chart of $("charts").children) {
    const plot = chart.querySelector(".plot");
    plot.setAttribute("aria-valuenow", -(ago ?? 0));
    plot.setAttribute("aria-valuetext", chart.querySelector(".values").textContent);
  }
}

/// Rounds up to a convenient maximum for the chart's axis.
function roundUp(value) {
  const size = 10 ** Math.floor(Math.log10(value));
  return [1, 1.5, 2, 3, 4, 5, 6, 8, 10].find((step) => step * size >= value) * size;
}

function lineOf(values, most) {
  let isOpen = false;
  return values.map((value, x) => {
    const place = `${x} ${(HEIGHT * (1 - value / most)).toFixed(2)}`;
    const step = value == null ? "" : isOpen ? `L${place}` : `M${place}h.01`;
    isOpen = value != null;
    return step;
  }).join("");
}

let drawn = [];

function drawCharts(seconds = drawn) {
  drawn = seconds;
  keep($("charts"), CHARTS, (chart) => chart.title, makeChart, (place, chart) => {
    const all = chart.series.map(([, , valueOf]) => {
      const values = seconds.slice(-SECONDS).map(valueOf).map((value) => (isNumber(value) ? value : null));
      return [...Array(SECONDS - values.length).fill(null), ...values];
    });
    fillChart(place, chart, all, seconds);
  });
}

function fillChart(place, chart, all, seconds) {
  const known = all.map((values) => values.filter((value) => value != null));
  const highest = Math.max(0, ...known.flat());
  const most = highest ? roundUp(highest) : 1;
  all.forEach((values, i) => {
    const line = lineOf(values, most);
    place.querySelector(`path.${chart.series[i][1]}`).setAttribute("d", line);
    const first = values.findIndex((value) => value != null);
    const isWhole = first >= 0 && !values.slice(first).includes(null);
    place.querySelector(".under")?.setAttribute("d", isWhole ? `${line}V${HEIGHT}H${first}Z` : "");
  });
  const scale = place.querySelector(".scale").children;
  [most, most / 2, 0].forEach((value, i) => write(scale[i], highest || !value ? (value ? chart.words(value) : "0") : ""));

  const ago = cursor ?? 0;
  const shown = place.querySelectorAll(".values b");
  all.forEach((values, i) => {
    const value = values[SECONDS - 1 - ago];
    write(shown[i], value == null ? "none" : chart.words(value));
  });
  write(place.querySelector(".when"), ago ? ` ${ago} s ago` : " now");
  const line = place.querySelector(".cursor");
  line.hidden = cursor == null;
  line.style.left = `${(1 - ago / (SECONDS - 1)) * 100}%`;

  const sums = known.map((values) => ({
    least: Math.min(...values), most: Math.max(...values),
    mean: values.reduce((sum, value) => sum + value, 0) / values.length, seconds,
  }));
  write(place.querySelector(".words"), highest ? chart.sentence(sums) : "There were no writes.");
}

// ---- Polling

let view = null;
let answeredAt = null;
let lostAt = null;
let timer = 0;
let isAsking = false;

function draw(answer) {
  view = understand(answer);
  const { tone, sentence, standing } = judge(view);
  const now = isNumber(view.date) ? view.date : Date.now();
  write($("cluster"), view.cluster);
  write($("verdict"), sentence);
  write($("standing"), standing);
  drawFindings(view.findings);
  setColumns(view.isEventual ? REPLICA_COLUMNS : COLUMNS);
  for (const part of document.querySelectorAll(".of-leader")) part.hidden = view.isEventual;
  keep($("members"), view.members, (member) => member.id, makeMember, fillMember);
  drawElections(view, now);
  drawCharts(view.charted?.seconds ?? []);
  write($("load-hint"), view.charted ? `Measured by node ${visible(view.charted.status.id)}${view.leader ? ", the leader" : ""}.` : "");
  document.querySelector("main").hidden = !view.members.length;
  setTone(tone, `${view.cluster}: ${tone === "well" ? "healthy" : sentence}`);
}

function show(answer) {
  try {
    draw(answer);
  } catch (error) {
    throw new Error(`Cannot parse the node's response: ${visible(error.message)}.`, { cause: error });
  }
}

/// Keeps the last known status, and shows since when and why the node has been unreachable.
function lose(reason) {
  lostAt ??= Date.now();
  const name = view ? `node ${view.from}` : "this node";
  write($("verdict"), `No response from ${name} since ${clock(answeredAt ?? lostAt)}.`);
  const advice = navigator.onLine ? "The cluster may still be healthy; check another member's admin page." : "";
  write($("standing"), `${reason} ${view ? "The last known status is shown below. " : ""}${advice}`);
  setTone("lost", `${view?.cluster ?? "sixbells"}: unreachable`);
}

function drawAge() {
  const age = answeredAt == null ? 0 : Math.round((Date.now() - answeredAt) / 1000);
  const isNew = age < 2 * EVERY_MS / 1000 + 1;
  write($("age"), !view ? "" : isNew ? `Live view from node ${view.from}` : `Last response from node ${view.from} (${lapse(age)} ago)`);
}

function reasonOf(error) {
  if (error.name === "TimeoutError") return `The request timed out after ${PATIENCE_MS / 1000} s.`;
  if (!navigator.onLine) return "Your browser is offline.";
  return "The node is unreachable or is refusing connections.";
}

async function fetchAnswer() {
  let response, text;
  try {
    response = await fetch("why?json", { cache: "no-store", signal: AbortSignal.timeout(PATIENCE_MS) });
    text = await response.text();
  } catch (error) {
    throw new Error(reasonOf(error), { cause: error });
  }
  if (!response.ok) {
    const said = text.trim() ? `: "${visible(text.trim(), HEADLINE_MAX)}"` : "";
    throw new Error(`The node returned HTTP ${response.status}${said}.`);
  }
  try {
    return JSON.parse(text);
  } catch (error) {
    throw new Error("The response is not valid JSON.", { cause: error });
  }
}

/// Polls the node, and schedules the next poll for two seconds after this one started. At most one
/// request is in flight.
async function ask() {
  if (isAsking) return;
  isAsking = true;
  clearTimeout(timer);
  const began = performance.now();
  try {
    const answer = await fetchAnswer();
    withSelection(() => show(answer));
    answeredAt = Date.now();
    lostAt = null;
  } catch (error) {
    withSelection(() => lose(error.message));
  }
  drawAge();
  isAsking = false;
  timer = setTimeout(ask, Math.max(EVERY_MS - (performance.now() - began), 0));
}

// Browsers throttle timers in hidden tabs, so refresh as soon as the tab becomes visible.
document.addEventListener("visibilitychange", () => document.hidden || ask());
setInterval(drawAge, 1000);
ask();
