// The status page's script. It polls the node's diagnosis every two seconds and renders it.
//
// - Text from the node may contain attacker-controlled input, so it is only ever inserted through
//   `textContent`.
// - Elements are reused across updates, which preserves the focus, selection and scroll position.
// - The node performs the diagnosis. This script only summarizes the reports.
//
// The diagnosis (`/why?json`) has these keys: `from` is the responding node, `findings` the problems
// found, and `silent` the unreachable members. Strong mode adds each member's report in `reports`,
// and eventual mode each member's status in `replicas`. In a report, `seconds` holds one sample per
// second, and `ways` the round-trip time to each peer, or the error.

const POLL_INTERVAL_MS = 2000;
const FETCH_TIMEOUT_MS = 10_000;
/// A leader counts as active if a majority acknowledged it within this time. See
/// `Status::leads_a_quorum`.
const QUORUM_ACK_TIMEOUT_MS = 1000;
const CHART_SECONDS = 120;
const ELECTIONS_MAX = 10;
const TEXT_MAX = 1000;
const HEADLINE_MAX = 240;
/// Table cells longer than this may wrap at any character.
const CELL_CHARS_MAX = 28;

const $ = (id) => document.getElementById(id);

// ---- Formatting

// Invisible, control and bidirectional characters, which are shown as escapes.
const INVISIBLE_CHARS = /[\u0000-\u001f\u007f-\u009f\u00ad\u061c\u180e\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]/g;

/// Truncates untrusted text, and escapes its invisible characters.
function sanitize(text, maxLength = TEXT_MAX) {
  const full = String(text ?? "");
  const truncated = full.length > maxLength ? `${full.slice(0, maxLength - 1)}…` : full;
  return truncated.replace(INVISIBLE_CHARS, (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

const isNumber = (value) => Number.isFinite(value);
const integerFormat = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const twoDigitFormat = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });
const pluralize = (number, noun) => `${integerFormat.format(number)} ${noun}${number === 1 ? "" : "s"}`;
const formatRounded = (number) => (number < 100 ? twoDigitFormat : integerFormat).format(number);
const formatLatency = (us) => (us < 1e6 ? `${formatRounded(us / 1000)} ms` : `${formatRounded(us / 1e6)} s`);

function formatBytes(bytes) {
  const units = ["bytes", "kB", "MB", "GB", "TB", "PB"];
  const unit = bytes < 1000 ? 0 : Math.min(Math.floor(Math.log10(bytes) / 3), units.length - 1);
  return `${formatRounded(bytes / 1000 ** unit)} ${units[unit]}`;
}

function formatDuration(seconds) {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

/// Formats a time in UTC, to match the node's log.
const formatTime = (ms) => `${new Date(ms).toISOString().slice(11, 19)} UTC`;

/// "node 1", "nodes 1 and 2", "nodes 1, 2 and 3".
function formatNodeList(members) {
  const ids = members.map((member) => sanitize(member.id));
  if (ids.length < 2) return `node ${ids}`;
  return `nodes ${ids.slice(0, -1).join(", ")} and ${ids.at(-1)}`;
}

const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

// ---- Summarizing the reports

/// Builds the cluster view for eventual mode, which has no leader.
function buildEventualView({ replicas, findings, from, silent = {} }) {
  const statuses = new Map(replicas.map((status) => [String(status.id), status]));
  const addresses = Object.assign({}, ...replicas.map((status) => status.members));
  const ids = new Set([...Object.keys(addresses), ...Object.keys(silent), ...statuses.keys()]);
  const members = [...ids].sort((a, b) => a - b || (a < b ? -1 : 1)).map((id) => ({
    id, status: statuses.get(id), address: addresses[id] ?? silent[id]?.addr, unreachableReason: silent[id]?.reason, isMember: true,
  }));
  return {
    from: sanitize(from ?? "?"), cluster: sanitize(replicas[0].cluster || "sixbells"),
    findings: (findings ?? []).filter(Boolean), members, reports: [], isEventual: true,
  };
}

/// Builds the cluster view. Any field of the response may be missing.
function buildView(diagnosis) {
  const replicas = (diagnosis.replicas ?? []).filter((status) => status?.id != null);
  if (replicas.length) return buildEventualView({ ...diagnosis, replicas });
  const reports = (diagnosis.reports ?? []).filter((report) => report?.status?.id != null);
  const reportsById = new Map(reports.map((report) => [String(report.status.id), report]));
  const localReport = reportsById.get(String(diagnosis.from));
  const byTerm = reports.toSorted((a, b) => (b.status.term ?? 0) - (a.status.term ?? 0));
  const claimedLeaders = byTerm.filter((report) => report.status.role === "leader");
  const hasQuorum = ({ status }) => isNumber(status.quorum_ack_age_ms) && status.quorum_ack_age_ms < QUORUM_ACK_TIMEOUT_MS;
  const leader = claimedLeaders.find(hasQuorum);
  // Take the membership from the leader, or else from the member with the highest term.
  const primaryReport = leader ?? claimedLeaders[0] ?? byTerm[0];
  const members = buildMembers(primaryReport, localReport, reportsById, diagnosis.silent ?? {}, leader);
  // The leader may be in contact with its followers even though its report is missing.
  const reportedLeader = leader ? null : members.find((member) => !member.report && member.id === String(primaryReport?.status.leader));
  return {
    from: sanitize(diagnosis.from ?? "?"),
    cluster: sanitize(primaryReport?.status.cluster || "sixbells"),
    findings: (diagnosis.findings ?? []).filter(Boolean),
    isBootstrapping: !Object.keys(primaryReport?.status.voters ?? {}).length,
    chartReport: primaryReport,
    wallTimeMs: localReport?.date_ms,
    leader, reportedLeader, members, reports,
  };
}

function buildMembers(primaryReport, localReport, reportsById, silent, leader) {
  const known = { ...primaryReport?.status.learners, ...primaryReport?.status.voters };
  // Before bootstrap there is no membership, so show the configured peers.
  const expected = Object.keys(known).length ? known : localReport?.peers ?? {};
  const ids = new Set([...Object.keys(expected), ...Object.keys(silent), ...reportsById.keys()]);
  const sorted = [...ids].sort((a, b) => a - b || (a < b ? -1 : 1));
  return sorted.map((id) => {
    const report = reportsById.get(id);
    const peer = expected[id] ?? silent[id] ?? report?.peers?.[id];
    return {
      id, report,
      status: report?.status,
      address: peer?.addr ?? peer,
      isMember: Object.hasOwn(expected, id),
      isLeader: report != null && report === leader,
      unreachableReason: report ? null : silent[id]?.reason ?? "",
      leaderPing: leader?.ways?.[id],
      lag: report && report === leader ? 0 : leader?.status.lag?.[id],
      applyLag: leader?.status.apply_lag?.[id],
    };
  });
}

/// Returns whether a member still acts as leader although it has lost its quorum.
const hasLostQuorum = ({ status, isLeader }) => status?.role === "leader" && !isLeader && status.quorum_ack_age_ms != null;

const summaryOf = ({ summary, cause }) => summary || cause || "Unknown problem.";

function summarizeEventualHealth({ members, findings: [first] }) {
  const responding = members.filter(({ status }) => status);
  const isServing = responding.some(({ status }) => !status.fault && !status.outdated);
  const tentativeCount = Math.max(0, ...responding.map(({ status }) => status.tentative).filter(isNumber));
  const respondedText = `${responding.length} of ${members.length} members responded`;
  const impact = tentativeCount ? `${pluralize(tentativeCount, "operation")} ${tentativeCount === 1 ? "is" : "are"} still tentative.` : "";
  if (!first && responding.length === members.length) return { severity: "well", sentence: `Healthy: ${respondedText}.`, impact };
  const sentence = first ? sanitize(summaryOf(first), HEADLINE_MAX) : `${capitalize(respondedText)}.`;
  return { severity: isServing ? "trouble" : "down", sentence, impact: `${first ? `${capitalize(respondedText)}. ` : ""}${impact}`.trim() };
}

/// Summarizes the cluster's health as a headline, and a second sentence about the impact.
function summarizeHealth(view) {
  if (view.isEventual) return summarizeEventualHealth(view);
  const members = view.members.filter((member) => member.isMember);
  const silent = members.filter((member) => !member.report);
  const responding = members.length - silent.length;
  const respondedText = `${responding} of ${members.length} members responded`;
  const leaderText = view.leader ? `node ${sanitize(view.leader.status.id)} is the leader`
    : view.reportedLeader && `node ${sanitize(view.reportedLeader.id)} is the leader according to other members`;
  const lacksMajority = responding * 2 <= members.length;
  const impact = leaderText ? `${capitalize(leaderText)}. Members responding: ${responding} of ${members.length}.`
    : lacksMajority ? `Node ${view.from} sees no leader, and only ${respondedText}. The rest of the cluster may be healthy; check another member's admin page.`
    : `Writes and linearizable reads are unavailable until a leader is elected. ${capitalize(respondedText)}.`;
  const severity = leaderText ? "trouble" : "down";
  const [first] = view.findings;
  if (first) return { severity, sentence: sanitize(summaryOf(first), HEADLINE_MAX), impact };

  const stopped = members.filter(({ status }) => status?.role === "stopped" || status?.fault);
  const staleLeader = members.find(hasLostQuorum);
  const memberWithWarning = members.find(({ status }) => status?.warnings?.length);
  if (!members.length) return { severity: "trouble", sentence: `Node ${view.from} is not a member of a cluster yet.`, impact: "" };
  if (view.isBootstrapping) return { severity: "trouble", sentence: `The cluster has not formed yet: ${respondedText}.`, impact: "" };
  if (!leaderText) return { severity, sentence: "The cluster has no leader.", impact };
  if (stopped.length) return { severity, sentence: `${capitalize(formatNodeList(stopped))} stopped.`, impact };
  if (silent.length) {
    return { severity, sentence: `${capitalize(formatNodeList(silent))} ${silent.length === 1 ? "is" : "are"} not responding.`, impact };
  }
  if (staleLeader) return { severity, sentence: `Node ${sanitize(staleLeader.id)} still acts as leader, but has lost its quorum.`, impact };
  if (memberWithWarning) {
    return { severity, sentence: `Node ${sanitize(memberWithWarning.id)} warns: ${sanitize(memberWithWarning.status.warnings[0], HEADLINE_MAX)}`, impact };
  }
  const detail = members.length === 1 ? "and is the only member" : respondedText;
  return { severity: "well", sentence: `Healthy: ${leaderText}, ${detail}.`, impact: "" };
}

/// Returns the elections that the members' samples cover, newest first.
///
/// Times are relative to the response, so clock skew does not affect them.
function findElections(reports) {
  const found = new Map(), earlierTerms = new Set();
  for (const { seconds } of reports) {
    if (!seconds?.length) continue;
    let term = seconds[0].term, leaderlessSeconds = 0;
    if (seconds[0].leader != null) earlierTerms.add(term);
    seconds.forEach((sample, i) => {
      if (sample.leader == null) return void (leaderlessSeconds += 1);
      const secondsAgo = seconds.length - 1 - i;
      if (sample.term !== term && !(found.get(sample.term)?.secondsAgo >= secondsAgo)) {
        found.set(sample.term, { term: sample.term, leader: sample.leader, secondsAgo, leaderlessSeconds });
      }
      term = sample.term;
      leaderlessSeconds = 0;
    });
  }
  return [...found.values()].filter(({ term }) => !earlierTerms.has(term)).sort((a, b) => a.secondsAgo - b.secondsAgo);
}

/// Returns for how many seconds no member has known a leader, and how many terms have started
/// since.
function findLeaderlessPeriod(reports) {
  const gaps = reports.filter(({ seconds }) => seconds?.length).map(({ seconds }) => {
    const last = seconds.findLastIndex((sample) => sample.leader != null);
    return { length: seconds.length - 1 - last, coversAllSamples: last < 0, terms: seconds.at(-1).term - seconds[Math.max(last, 0)].term };
  });
  return gaps.sort((a, b) => a.length - b.length)[0];
}

// ---- Elements

function element(tag, className = "", ...children) {
  const created = document.createElement(tag);
  if (className) created.className = className;
  created.append(...children);
  return created;
}

/// Updates a text node in place, which preserves any selection in it.
function setText(target, text) {
  if (target.textContent === text) return;
  (target.firstChild ?? target).textContent = text;
}

/// Reconciles the children of `parent` with `items` by key, reusing existing elements.
function reconcile(parent, items, keyOf, make, fill) {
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

const nodeLength = (node) => node.length ?? node.childNodes.length;

/// Runs `change`, and then restores the text selection.
function preserveSelection(change) {
  const selection = getSelection();
  const { anchorNode, anchorOffset, focusNode, focusOffset, isCollapsed } = selection;
  if (isCollapsed) return change();
  const ends = [[anchorNode, anchorOffset], [focusNode, focusOffset]];
  const wasAtEnd = ends.map(([node, offset]) => offset === nodeLength(node));
  change();
  if (!ends.every(([node]) => node.isConnected)) return;
  const [anchor, focus] = ends.map(([node, offset], i) => (wasAtEnd[i] ? nodeLength(node) : Math.min(offset, nodeLength(node))));
  if (selection.anchorNode === anchorNode && selection.anchorOffset === anchor &&
      selection.focusNode === focusNode && selection.focusOffset === focus) return;
  selection.setBaseAndExtent(anchorNode, anchor, focusNode, focus);
}

// ---- Page sections

/// The icon's colour and SVG path for each severity: healthy, degraded, down and unreachable.
const ICON = {
  well: ["#2f8f63", "M10 16.5l4 4 8-9"],
  trouble: ["#b07514", "M16 8.5v9M16 23v.1"],
  down: ["#d03a58", "M11 11l10 10m0-10L11 21"],
  lost: ["#7b808b", "M10 16h12"],
};

/// Sets the page's colour, title and icon, so that a problem is visible in a background tab.
function setSeverity(severity, title) {
  if (document.title !== title) document.title = title;
  if (document.body.dataset.tone === severity) return;
  document.body.dataset.tone = severity;
  const [colour, path] = ICON[severity];
  const svg = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 32 32"><circle cx="16" cy="16" r="16" fill="${colour}"/>` +
    `<path d="${path}" fill="none" stroke="#fff" stroke-width="3.5" stroke-linecap="round" stroke-linejoin="round"/></svg>`;
  $("icon").href = `data:image/svg+xml,${encodeURIComponent(svg)}`;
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
  reconcile(list, lines, (_, i) => i, () => element("li"), (line, text) => setText(line, sanitize(text)));
}

function drawFindings(findings) {
  $("trouble").hidden = !findings.length;
  // A single finding needs no title, because the headline already shows it.
  const isInHeadline = findings.length === 1 && summaryOf(findings[0]).length <= HEADLINE_MAX;
  $("trouble").classList.toggle("said", isInHeadline);
  setText($("trouble-title"), findings.length === 1 ? "What to do" : "Problems, most likely cause first");
  const seen = new Map();
  // Two findings may have the same cause, on different nodes.
  const keyOf = ({ cause }) => {
    seen.set(cause, (seen.get(cause) ?? 0) + 1);
    return `${cause} ${seen.get(cause)}`;
  };
  reconcile($("findings"), findings, keyOf, makeFinding, (item, finding) => {
    const evidence = finding.evidence ?? [];
    setText(item.querySelector("h3"), sanitize(summaryOf(finding)));
    setText(item.querySelector(".next"), sanitize(finding.next) || "Read the runbook.");
    setText(item.querySelector("code"), `docs/runbook.md${finding.cause ? `#${sanitize(finding.cause)}` : ""}`);
    fillLines(item.querySelector(".evidence"), evidence.length ? evidence : ["none"]);
  });
}

/// Returns a member's role label, and whether to highlight it as a problem.
function roleOf(member) {
  const { status, isMember, isLeader } = member;
  if (!status) return ["unreachable", true];
  if (status.role === "stopped" || status.fault) return ["stopped", true];
  if (status.outdated) return ["needs an upgrade", true];
  if (status.warning_facts?.includes("backlog-full")) return ["rejecting writes", true];
  if (!status.role) return ["accepting writes", false];
  if (hasLostQuorum(member)) return ["leader (no quorum)", true];
  if (status.role === "leader" && !isLeader) return ["leader (unconfirmed)", false];
  return [isMember ? sanitize(status.role) : `${sanitize(status.role)}, not a member`, false];
}

/// Returns the highest p99 fsync latency of the last ten seconds.
function formatFsyncP99(report) {
  const syncs = (report?.seconds ?? []).slice(-10).map((sample) => sample.sync_p99_us).filter(isNumber);
  return syncs.length ? formatLatency(Math.max(...syncs)) : null;
}

function memberWarnings({ status, report, unreachableReason, leaderPing }) {
  const notes = [];
  if (unreachableReason) notes.push(unreachableReason);
  if (status?.fault) notes.push(status.fault);
  if (status?.outdated) notes.push(status.outdated);
  if (report && leaderPing?.Err) notes.push(`no response to the leader: ${leaderPing.Err}`);
  notes.push(...status?.warnings ?? []);
  if (report?.up_ms < 120_000) notes.push(`started ${formatDuration(report.up_ms / 1000)} ago`);
  return notes;
}

const formatInteger = (value) => (isNumber(value) ? integerFormat.format(value) : null);

/// Formats the version that a member runs, and the active one if that differs.
function formatAppVersion(status) {
  const running = formatInteger(status?.running_release);
  const active = status?.encoding ? formatInteger(status.release) : null;
  return running && active && running !== active ? `${running} (${active} active)` : running ?? active;
}

/// Formats the member that is blocking finality, and for how long.
const formatBlockedOn = (blockedOn) => (blockedOn ? `node ${sanitize(blockedOn.node)}, ${formatDuration(blockedOn.ms / 1000)}` : null);

const EVENTUAL_COLUMNS = [
  ["Node", "", (member) => sanitize(member.id)],
  ["Address", "address", (member) => sanitize(member.address)],
  ["Role", "role", (member) => roleOf(member)[0]],
  ["App version", "number", ({ status }) => formatAppVersion(status)],
  ["Final", "number", ({ status }) => formatInteger(status?.stable)],
  ["Tentative", "number", ({ status }) => formatInteger(status?.tentative)],
  ["Revocations", "number", ({ status }) => formatInteger(status?.revoked)],
  ["Waiting for", "", ({ status }) => formatBlockedOn(status?.waits)],
  ["Warnings", "notes", null],
];

/// Each column's heading, CSS class and formatter. A formatter returns null for an unknown value.
const STRONG_COLUMNS = [
  ["Node", "", (member) => sanitize(member.id)],
  ["Address", "address", (member) => sanitize(member.address)],
  ["Role", "role", (member) => roleOf(member)[0]],
  ["Term", "number", ({ status }) => formatInteger(status?.term)],
  ["Applied", "number", ({ status }) => formatInteger(status?.applied?.index)],
  ["Lag", "number", ({ lag }) => (isNumber(lag) ? integerFormat.format(lag) : null)],
  ["Apply lag", "number", ({ applyLag }) => (isNumber(applyLag) ? integerFormat.format(applyLag) : null)],
  ["Round trip", "number", ({ leaderPing }) => (isNumber(leaderPing?.Ok) ? formatLatency(leaderPing.Ok) : leaderPing?.Err ? "none" : null)],
  ["fsync p99", "number", ({ report }) => formatFsyncP99(report)],
  ["Free disk space", "number", ({ report }) => (isNumber(report?.disk_free_bytes) ? formatBytes(report.disk_free_bytes) : null)],
  ["App version", "number", ({ status }) => formatAppVersion(status)],
  ["Warnings", "notes", null],
];

let columns = null;

function setColumns(next) {
  if (columns === next) return;
  columns = next;
  $("members").replaceChildren();
  $("columns").replaceChildren(...columns.map(([name, className]) => {
    const head = element("th", className === "number" ? className : "", name);
    head.scope = "col";
    head.setAttribute("role", "columnheader");
    return head;
  }));
}

function makeMemberRow() {
  const row = element("tr");
  row.setAttribute("role", "row");
  columns.forEach(([name, className], i) => {
    const cell = element(i ? "td" : "th", className);
    cell.setAttribute("role", i ? "cell" : "rowheader");
    if (!i) cell.scope = "row";
    cell.dataset.label = name;
    if (className === "notes") cell.append(element("ul"));
    row.append(cell);
  });
  return row;
}

function fillMemberRow(row, member) {
  columns.forEach(([, className, textOf], i) => {
    const cell = row.children[i];
    if (!textOf) return;
    const text = textOf(member);
    setText(cell, text || "–");
    cell.classList.toggle("none", !text);
    cell.classList.toggle("long", text?.length > CELL_CHARS_MAX);
    if (className !== "role") return;
    const [role, isBad] = roleOf(member);
    cell.classList.toggle("bad", isBad);
    cell.dataset.role = role;
  });
  const notes = memberWarnings(member);
  row.lastChild.classList.toggle("none", !notes.length);
  fillLines(row.lastChild.firstChild, notes.length ? notes : ["none"]);
}

function drawElections({ reports, leader }, now) {
  const elections = findElections(reports);
  const lines = elections.slice(0, ELECTIONS_MAX).map(({ term, leader, secondsAgo, leaderlessSeconds }) => ({
    key: term,
    when: `${formatTime(now - secondsAgo * 1000)}, ${formatDuration(secondsAgo)} ago`,
    what: `Node ${sanitize(leader)} was elected in term ${integerFormat.format(term)}` +
      (leaderlessSeconds ? `, after ${formatDuration(leaderlessSeconds)} without a leader.` : "."),
  }));
  const gap = leader ? null : findLeaderlessPeriod(reports);
  if (gap?.length) {
    const terms = gap.terms > 0 ? ` ${pluralize(gap.terms, "election")} produced no leader.` : "";
    lines.unshift({
      key: "now",
      when: `since ${gap.coversAllSamples ? "before " : ""}${formatTime(now - gap.length * 1000)}`,
      what: `No leader for ${gap.coversAllSamples ? "at least " : ""}${formatDuration(gap.length)}.${terms}`,
    });
  }
  if (elections.length > ELECTIONS_MAX) lines.push({ key: "more", when: "", what: `And ${elections.length - ELECTIONS_MAX} earlier.` });
  const historySeconds = Math.max(0, ...reports.map(({ seconds }) => seconds?.length ?? 0));
  if (!lines.length) lines.push({ key: "none", when: "", what: `None in the last ${formatDuration(historySeconds)}.` });
  reconcile($("elections"), lines, (line) => line.key, () => element("li", "", element("span", "when"), element("span")), (item, line) => {
    setText(item.firstChild, line.when);
    setText(item.lastChild, line.what);
  });
}

// ---- Charts

const CHART_HEIGHT = 100;

/// Each series has a name, a CSS class, and a function that reads its value from a sample.
const CHARTS = [
  {
    title: "Commands per second",
    series: [["", "low", (sample) => sample.commands]],
    format: (value) => integerFormat.format(value),
    sentence: ([values]) => {
      const failed = (name) => values.seconds.reduce((sum, sample) => sum + (sample[name] ?? 0), 0);
      const failures = ["refused", "failed"].filter(failed).map((name) => ` ${integerFormat.format(failed(name))} ${name}.`).join("");
      return `Between ${integerFormat.format(values.min)} and ${integerFormat.format(values.max)}, ` +
        `on average ${integerFormat.format(values.mean)}.${failures}`;
    },
  },
  {
    title: "Write latency",
    series: [["p50", "low", (sample) => sample.commit_p50_us], ["p99", "high", (sample) => sample.commit_p99_us]],
    format: formatLatency,
    sentence: ([low, high]) => `The p50 was at most ${formatLatency(low.max)}, the p99 at most ${formatLatency(high.max)}.`,
  },
];

/// The selected sample, in seconds before the latest one. Both charts share it.
let cursor = null;

function svgElement(tag, className) {
  const created = document.createElementNS("http://www.w3.org/2000/svg", tag);
  if (className) created.setAttribute("class", className);
  return created;
}

function makeChart(chart) {
  const svg = svgElement("svg");
  svg.setAttribute("viewBox", `0 0 ${CHART_SECONDS - 1} ${CHART_HEIGHT}`);
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("aria-hidden", "true");
  const grid = svgElement("path", "grid");
  grid.setAttribute("d", `M0 0H${CHART_SECONDS - 1}M0 ${CHART_HEIGHT / 2}H${CHART_SECONDS - 1}M0 ${CHART_HEIGHT}H${CHART_SECONDS - 1}`);
  svg.append(grid, ...chart.series.length === 1 ? [svgElement("path", "under")] : [],
    ...chart.series.map(([, className]) => svgElement("path", className)));
  const line = element("div", "cursor");
  const plot = element("div", "plot", svg, line);
  // The slider role lets screen reader users step through the samples with the arrow keys.
  const attributes = { role: "slider", tabindex: 0, "aria-label": `${chart.title}, second by second`, "aria-orientation": "horizontal",
    "aria-valuemin": 1 - CHART_SECONDS, "aria-valuemax": 0 };
  for (const [name, value] of Object.entries(attributes)) plot.setAttribute(name, value);
  addCursorListeners(plot);
  const values = element("p", "values");
  for (const [name, className] of chart.series) {
    values.append(element("span", "", element("i", `key ${className}`), name && `${name} `, element("b")), " ");
  }
  values.append(element("span", "when"));
  const frame = element("div", "frame",
    element("div", "scale", element("span"), element("span"), element("span")), plot,
    element("div", "times", element("span", "", "2 min ago"), element("span", "", "1 min ago"), element("span", "", "now")));
  for (const part of [frame.firstChild, frame.lastChild]) part.setAttribute("aria-hidden", "true");
  return element("div", "chart", element("h3", "", chart.title), values, frame, element("p", "words"));
}

function addCursorListeners(plot) {
  const move = (event) => {
    const box = plot.getBoundingClientRect();
    const fraction = Math.min(Math.max((event.clientX - box.x) / box.width, 0), 1);
    moveCursor(Math.round((1 - fraction) * (CHART_SECONDS - 1)));
  };
  plot.addEventListener("pointermove", move);
  plot.addEventListener("pointerdown", move);
  // Lifting a finger also fires this event, so only a mouse clears the cursor.
  plot.addEventListener("pointerleave", (event) => event.pointerType === "mouse" && moveCursor(null));
  plot.addEventListener("pointercancel", () => moveCursor(null));
  plot.addEventListener("blur", (event) => event.relatedTarget?.className === "plot" || moveCursor(null));
  plot.addEventListener("keydown", (event) => {
    const steps = { ArrowLeft: 1, ArrowDown: 1, ArrowRight: -1, ArrowUp: -1, PageUp: -10, PageDown: 10, Home: CHART_SECONDS, End: -CHART_SECONDS };
    if (event.key === "Escape") return moveCursor(null);
    if (!(event.key in steps) || event.ctrlKey || event.altKey || event.metaKey) return;
    event.preventDefault();
    moveCursor(Math.min(Math.max((cursor ?? 0) + steps[event.key], 0), CHART_SECONDS - 1));
  });
}

/// Moves the cursor and announces it to screen readers. Ordinary updates are not announced, because
/// they would interrupt constantly.
function moveCursor(secondsAgo) {
  cursor = secondsAgo;
  drawCharts();
  for (const chart of $("charts").children) {
    const plot = chart.querySelector(".plot");
    plot.setAttribute("aria-valuenow", -(secondsAgo ?? 0));
    plot.setAttribute("aria-valuetext", chart.querySelector(".values").textContent);
  }
}

/// Rounds up to a convenient maximum for the chart's axis.
function roundUp(value) {
  const size = 10 ** Math.floor(Math.log10(value));
  return [1, 1.5, 2, 3, 4, 5, 6, 8, 10].find((step) => step * size >= value) * size;
}

/// Returns the SVG path of a series, with a gap for each missing value.
function linePath(values, max) {
  let continuesLine = false;
  return values.map((value, x) => {
    const point = `${x} ${(CHART_HEIGHT * (1 - value / max)).toFixed(2)}`;
    const step = value == null ? "" : continuesLine ? `L${point}` : `M${point}h.01`;
    continuesLine = value != null;
    return step;
  }).join("");
}

let chartSamples = [];

function drawCharts(samples = chartSamples) {
  chartSamples = samples;
  reconcile($("charts"), CHARTS, (chart) => chart.title, makeChart, (container, chart) => {
    const seriesValues = chart.series.map(([, , valueOf]) => {
      const values = samples.slice(-CHART_SECONDS).map(valueOf).map((value) => (isNumber(value) ? value : null));
      return [...Array(CHART_SECONDS - values.length).fill(null), ...values];
    });
    fillChart(container, chart, seriesValues, samples);
  });
}

function fillChart(container, chart, seriesValues, seconds) {
  const known = seriesValues.map((values) => values.filter((value) => value != null));
  const highest = Math.max(0, ...known.flat());
  const max = highest ? roundUp(highest) : 1;
  seriesValues.forEach((values, i) => {
    const line = linePath(values, max);
    container.querySelector(`path.${chart.series[i][1]}`).setAttribute("d", line);
    const first = values.findIndex((value) => value != null);
    const hasNoGaps = first >= 0 && !values.slice(first).includes(null);
    container.querySelector(".under")?.setAttribute("d", hasNoGaps ? `${line}V${CHART_HEIGHT}H${first}Z` : "");
  });
  const scale = container.querySelector(".scale").children;
  [max, max / 2, 0].forEach((value, i) => setText(scale[i], highest || !value ? (value ? chart.format(value) : "0") : ""));

  const secondsAgo = cursor ?? 0;
  const shown = container.querySelectorAll(".values b");
  seriesValues.forEach((values, i) => {
    const value = values[CHART_SECONDS - 1 - secondsAgo];
    setText(shown[i], value == null ? "none" : chart.format(value));
  });
  setText(container.querySelector(".when"), secondsAgo ? ` ${secondsAgo} s ago` : " now");
  const line = container.querySelector(".cursor");
  line.hidden = cursor == null;
  line.style.left = `${(1 - secondsAgo / (CHART_SECONDS - 1)) * 100}%`;

  const stats = known.map((values) => ({
    min: Math.min(...values), max: Math.max(...values),
    mean: values.reduce((sum, value) => sum + value, 0) / values.length, seconds,
  }));
  setText(container.querySelector(".words"), highest ? chart.sentence(stats) : "There were no writes.");
}

// ---- Polling

let view = null;
let lastResponseAt = null;
let unreachableSince = null;
let pollTimer = 0;
let isPolling = false;

function draw(diagnosis) {
  view = buildView(diagnosis);
  const { severity, sentence, impact } = summarizeHealth(view);
  const now = isNumber(view.wallTimeMs) ? view.wallTimeMs : Date.now();
  setText($("cluster"), view.cluster);
  setText($("verdict"), sentence);
  setText($("standing"), impact);
  drawFindings(view.findings);
  setColumns(view.isEventual ? EVENTUAL_COLUMNS : STRONG_COLUMNS);
  for (const part of document.querySelectorAll(".of-leader")) part.hidden = view.isEventual;
  reconcile($("members"), view.members, (member) => member.id, makeMemberRow, fillMemberRow);
  drawElections(view, now);
  drawCharts(view.chartReport?.seconds ?? []);
  setText($("load-hint"), view.chartReport ? `Measured by node ${sanitize(view.chartReport.status.id)}${view.leader ? ", the leader" : ""}.` : "");
  document.querySelector("main").hidden = !view.members.length;
  setSeverity(severity, `${view.cluster}: ${severity === "well" ? "healthy" : sentence}`);
}

function showDiagnosis(diagnosis) {
  try {
    draw(diagnosis);
  } catch (error) {
    throw new Error(`Cannot parse the node's response: ${sanitize(error.message)}.`, { cause: error });
  }
}

/// Keeps the last known status, and shows since when and why the node has been unreachable.
function showUnreachable(reason) {
  unreachableSince ??= Date.now();
  const name = view ? `node ${view.from}` : "this node";
  setText($("verdict"), `No response from ${name} since ${formatTime(lastResponseAt ?? unreachableSince)}.`);
  const advice = navigator.onLine ? "The cluster may still be healthy; check another member's admin page." : "";
  setText($("standing"), `${reason} ${view ? "The last known status is shown below. " : ""}${advice}`);
  setSeverity("lost", `${view?.cluster ?? "sixbells"}: unreachable`);
}

function drawAge() {
  const age = lastResponseAt == null ? 0 : Math.round((Date.now() - lastResponseAt) / 1000);
  const isFresh = age < 2 * POLL_INTERVAL_MS / 1000 + 1;
  setText($("age"), !view ? "" : isFresh ? `Live view from node ${view.from}` : `Last response from node ${view.from} (${formatDuration(age)} ago)`);
}

function describeFetchError(error) {
  if (error.name === "TimeoutError") return `The request timed out after ${FETCH_TIMEOUT_MS / 1000} s.`;
  if (!navigator.onLine) return "Your browser is offline.";
  return "The node is unreachable or is refusing connections.";
}

async function fetchDiagnosis() {
  let response, text;
  try {
    response = await fetch("why?json", { cache: "no-store", signal: AbortSignal.timeout(FETCH_TIMEOUT_MS) });
    text = await response.text();
  } catch (error) {
    throw new Error(describeFetchError(error), { cause: error });
  }
  if (!response.ok) {
    const detail = text.trim() ? `: "${sanitize(text.trim(), HEADLINE_MAX)}"` : "";
    throw new Error(`The node returned HTTP ${response.status}${detail}.`);
  }
  try {
    return JSON.parse(text);
  } catch (error) {
    throw new Error("The response is not valid JSON.", { cause: error });
  }
}

/// Polls the node, and schedules the next poll for two seconds after this one started. At most one
/// request is in flight.
async function poll() {
  if (isPolling) return;
  isPolling = true;
  clearTimeout(pollTimer);
  const startedAt = performance.now();
  try {
    const diagnosis = await fetchDiagnosis();
    preserveSelection(() => showDiagnosis(diagnosis));
    lastResponseAt = Date.now();
    unreachableSince = null;
  } catch (error) {
    preserveSelection(() => showUnreachable(error.message));
  }
  drawAge();
  isPolling = false;
  pollTimer = setTimeout(poll, Math.max(POLL_INTERVAL_MS - (performance.now() - startedAt), 0));
}

// Browsers throttle timers in hidden tabs, so refresh as soon as the tab becomes visible.
document.addEventListener("visibilitychange", () => document.hidden || poll());
setInterval(drawAge, 1000);
poll();
