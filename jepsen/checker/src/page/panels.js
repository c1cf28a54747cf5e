// Renders the text panels: the summary, the violation, operation details, the linearization, faults
// and leader changes, and notes.
//
// Strings are always inserted as text nodes, never as markup.

const STEP_HEIGHT = 30, EVENT_ROWS_MAX = 1000, ROWS_ABOVE_TIMELINE_MAX = 3;

function renderSummary() {
  const kinds = [0, 0, 0];
  for (let i = 0; i < ops.count; i++) kinds[ops.outcome[i]]++;
  const processes = lanes.processes.reduce((sum, list) => sum + list.length, 0);
  const facts = [count(ops.count, "operation"), count(lanes.count, "client")];
  if (processes > lanes.count) facts.push(count(processes, "process", "processes"));
  if (data.nodes.length) facts.push(count(data.nodes.length, "node"));
  if (data.bands.length) facts.push(count(data.bands.length, "fault"));
  facts.push(formatDuration(data.end));
  $("facts").replaceChildren(...facts.map((fact) => {
    const [number, ...rest] = fact.split(" ");
    return element("span", {}, element("b", {}, number), " " + rest.join(" "));
  }));
  document.querySelectorAll(".chip[data-outcome]").forEach((chip) => {
    chip.querySelector("b").textContent = numbers.format(kinds[chip.dataset.outcome]);
  });
  renderSentence();
  document.querySelector(".subject bdi").textContent = escapeInvisible(data.title);
}

/// Shows the explanation, with emphasis on the anomaly and the key that it starts with.
function renderSentence() {
  const text = escapeInvisible(data.sentence);
  const lead = data.finding === "invalid" && /^([a-z ]*?)(key (?:"(?:[^"\\]|\\.)*"|.+?))?(?=: )/.exec(text);
  if (!lead) return $("sentence").firstChild.replaceChildren(text);
  const [headline, anomaly, key] = lead;
  $("sentence").firstChild.replaceChildren(element("strong", {}, anomaly, key ? element("mark", {}, key) : ""), text.slice(headline.length));
}

function renderViolation() {
  if (!data.culprits.length) return;
  $("contradiction").hidden = false;
  // A long table, or a headline that quotes states, would push the timeline off the first screen.
  const quotesStates = data.subject !== null && data.order;
  if (quotesStates || data.culprits.length > ROWS_ABOVE_TIMELINE_MAX) document.querySelector(".rest").prepend($("contradiction"));
  $("culprits").replaceChildren(...data.culprits.map((i, number) => {
    const cell = (text, name) => element("td", name ? { class: name } : {}, text);
    const link = element("button", { type: "button", class: "link", onclick: () => selectInViolation(number) }, keyedLabel(i));
    return element("tr", { "data-operation": i },
      element("td", {}, element("span", { class: "badge" }, `${number + 1}`)),
      element("td", { class: "wide" }, link),
      cell(processName(ops.process[i])),
      cell(formatTime(ops.invoked[i])),
      cell(ops.returned[i] < 0 ? "never" : formatTime(ops.returned[i])),
      cell(OUTCOMES[ops.outcome[i]]),
      cell(escapeInvisible(shorten(textOf(ops.node[i]), 32)) || "unknown"));
  }));
}

/// Links each transaction in a dependency cycle to its bar in the timeline.
function linkCycles() {
  for (const button of document.querySelectorAll(".cycle button")) {
    button.onclick = () => selectInViolation(Number(button.dataset.number) - 1);
  }
}

function renderNotes() {
  if (data.notes.length) {
    $("notes").hidden = false;
    $("notes").querySelector("ul").replaceChildren(...data.notes.map((note) => element("li", {}, element("bdi", {}, escapeInvisible(note)))));
  }
  const eventRows = data.bands.map((fault) => [fault.from, fault.to, faultLabel(fault), fault.nodes.join(", ")]);
  for (const node of data.nodes) for (const [at, text] of node.events) eventRows.push([at, at, text, node.name]);
  eventRows.sort((a, b) => a[0] - b[0]);
  if (!eventRows.length) return;
  $("background").hidden = false;
  const rows = eventRows.slice(0, EVENT_ROWS_MAX).map(([from, to, what, where]) => element("tr", {},
    element("td", {}, element("button", { type: "button", class: "link", onclick: () => showInterval(from, to) }, formatTime(from))),
    element("td", {}, to === null ? "the end" : to === from ? "" : formatTime(to)),
    element("td", { class: "wide" }, escapeInvisible(what)),
    element("td", {}, escapeInvisible(where))));
  if (eventRows.length > EVENT_ROWS_MAX) rows.push(element("tr", {}, element("td", { colspan: "4" }, `and ${numbers.format(eventRows.length - EVENT_ROWS_MAX)} more`)));
  $("moments").replaceChildren(...rows);
}

function showInterval(from, to) {
  const until = to ?? data.end;
  const space = Math.max((until - from) * 0.2, span / 100);
  animateRange(from - space, until + space);
  $("timeline").focus();
}

let renderedDetailKey = null;

/// Shows the details of the hovered item, or else of the selected operation.
function renderDetail() {
  const i = view.hover >= 0 ? view.hover : view.focus;
  const key = view.annotation ? view.annotation.title + view.annotation.rows : `${i} ${view.focus}`;
  if (key === renderedDetailKey) return;
  renderedDetailKey = key;
  const rows = view.annotation ? view.annotation.rows : i < 0 ? [] : detailRows(i);
  $("detail-title").textContent = view.annotation ? "Node or fault" : "Operation";
  if (!rows.length) {
    $("detail").replaceChildren(element("p", { class: "empty" },
      "Hover over an operation, or select one with Shift and the arrow keys, to see its details."));
    return;
  }
  const parts = [element("p", { class: "what" }, escapeInvisible(view.annotation ? view.annotation.title : keyedLabel(i, 400)))];
  if (!view.annotation && ops.violationNumber[i]) {
    parts.push(element("p", { class: "violation-note" }, element("span", { class: "badge" }, `${ops.violationNumber[i]}`), "part of the violation"));
  }
  parts.push(element("dl", {}, ...rows.flatMap(([name, text]) => [element("dt", {}, name), element("dd", {}, element("bdi", {}, escapeInvisible(text)))])));
  if (!view.annotation && i === view.focus) {
    const actionButton = (text, handler) => element("button", { type: "button", onclick: handler }, text);
    parts.push(element("p", { class: "detail-actions" }, actionButton("Zoom to it", () => showOperations([i])),
      actionButton("Previous", () => selectAdjacent(-1)), actionButton("Next", () => selectAdjacent(1))));
  }
  $("detail").replaceChildren(...parts);
}

function detailRows(i) {
  const process = ops.process[i], worker = lanes.processes[ops.lane[i]][0];
  const rows = [["process", process === worker ? processName(process) : `${processName(process)} (same client as ${processName(worker)})`], ["outcome", describeOutcome(i)]];
  rows.push(["invoked", formatExactTime(ops.invoked[i])]);
  if (ops.returned[i] >= 0) rows.push(["returned", `${formatExactTime(ops.returned[i])}, after ${formatDuration(ops.returned[i] - ops.invoked[i])}`]);
  const optional = [["key", ops.key], ["argument", ops.input], ["result", ops.outcome[i] === OK ? ops.value : null], ["error", ops.error], ["node", ops.node], ["request", ops.request]];
  for (const [name, column] of optional) {
    if (!column || column[i] < 0) continue;
    // The ID of a slow request is followed by the steps of its trace.
    const [first, ...steps] = name === "request" ? textOf(column[i]).split(" | ") : [textOf(column[i])];
    rows.push([name, first], ...steps.map((step) => ["", step]));
  }
  for (const line of ops.fields[i] < 0 ? [] : textOf(ops.fields[i]).split("\n")) {
    const [name, ...value] = line.split("\t");
    rows.push([escapeInvisible(shorten(name, 24)), value.join("\t")]);
  }
  if (ops.step[i] >= 0) {
    const state = textOf(data.order.state[ops.step[i]]);
    rows.push(["order", `step ${ops.step[i] + 1}${state && `, resulting state: ${state}`}`]);
  }
  rows.push(["event", numbers.format(ops.index[i])]);
  return rows;
}

/// Renders the linearization as a virtualized list, in which only visible steps have DOM elements.
function renderLinearization() {
  if (!data.order || !data.order.operation.length) return;
  const all = data.order.operation.length;
  $("order").hidden = false;
  const whole = data.finding === "valid";
  $("order-title").textContent = whole ? "Linearization" : "Partial linearization";
  // The states before a violation need the full width.
  if (!whole) document.querySelector(".rest").prepend($("order"));
  const size = `${count(all, "step")}, ${textOf(data.order.state[0]) ? "each with its" : "the last ones with their"} resulting state.`;
  $("order-words").textContent = whole ? size : `The longest valid prefix found has ${size}`;
  const steps = $("steps");
  steps.style.height = `${Math.min(all * STEP_HEIGHT + 2, whole ? 330 : 182)}px`;
  const stepList = element("div", { class: "step-list", role: "presentation" });
  stepList.style.height = `${all * STEP_HEIGHT}px`;
  steps.append(stepList);
  let active = whole ? 0 : all - 1;
  steps.scrollTop = active * STEP_HEIGHT;
  const write = () => {
    const first = Math.max(0, Math.floor(steps.scrollTop / STEP_HEIGHT) - 4);
    const last = Math.min(all, first + Math.ceil(steps.clientHeight / STEP_HEIGHT) + 8);
    stepList.replaceChildren(...Array.from({ length: last - first }, (_, k) => stepRow(first + k, all)));
    const selected = view.focus >= 0 ? ops.step[view.focus] : -1;
    if (selected >= first && selected < last) steps.setAttribute("aria-activedescendant", `step-${selected}`);
    else steps.removeAttribute("aria-activedescendant");
  };
  const choose = (step) => {
    active = Math.max(0, Math.min(all - 1, step));
    focusOn(data.order.operation[active]);
  };
  steps.addEventListener("scroll", write);
  steps.addEventListener("click", (event) => {
    const row = event.target.closest(".step");
    if (row) choose(Number(row.dataset.step));
  });
  steps.addEventListener("keydown", (event) => {
    const by = { ArrowDown: 1, ArrowUp: -1, PageDown: 9, PageUp: -9, Home: -all, End: all }[event.key];
    if (event.key === "Enter" && view.focus >= 0) showOperations([view.focus]);
    if (by === undefined) return;
    event.preventDefault();
    choose(active + by);
  });
  let followed = -1;
  listeners.push(() => {
    const step = view.focus >= 0 ? ops.step[view.focus] : -1;
    if (step === followed) return;
    followed = step;
    if (step >= 0) {
      active = step;
      const top = step * STEP_HEIGHT;
      if (top < steps.scrollTop || top + STEP_HEIGHT > steps.scrollTop + steps.clientHeight) steps.scrollTop = top - steps.clientHeight / 2;
    }
    write();
  });
  write();
}

function stepRow(step, all) {
  const i = data.order.operation[step];
  const row = element("div", {
    class: ops.violationNumber[i] ? "step in-violation" : "step", id: `step-${step}`, role: "option", "data-step": step,
    "aria-selected": String(i === view.focus), "aria-posinset": step + 1, "aria-setsize": all,
  },
  element("span", { class: "number" }, numbers.format(step + 1)),
  element("span", { class: "act" }, `${ops.violationNumber[i] ? "! " : ""}${keyedLabel(i, 60)}`),
  element("span", { class: "state" }, escapeInvisible(shorten(textOf(data.order.state[step]), 160))));
  row.style.top = `${step * STEP_HEIGHT}px`;
  return row;
}
