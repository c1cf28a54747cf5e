// Handles mouse, touch, keyboard and button input.
//
// Every mouse action has a keyboard equivalent. `page.html` lists the shortcuts.

/// Zooms to all operations in the violation, and selects the one at index `number`.
function selectInViolation(number) {
  const i = data.culprits[number];
  if (i === undefined) return announce("this history has no violation");
  if (view.only) setLaneFilter(true);
  showOperations(data.culprits);
  if ($("scroller").getBoundingClientRect().top < 0) $("history").scrollIntoView();
  view.focus = i;
  view.hover = -1;
  view.annotation = null;
  if (view.row[ops.lane[i]] < 0) setLaneFilter(false);
  revealLane(ops.lane[i]);
  announce(`operation ${number + 1} of ${data.culprits.length} in the violation: ${describeOperation(i)}`);
  scheduleRedraw();
}

/// Selects the next operation in the violation, or the first if none of them is selected.
function selectNextInViolation() {
  const at = view.focus >= 0 ? ops.violationNumber[view.focus] : 0;
  selectInViolation(data.culprits.length ? at % data.culprits.length : 0);
}

/// Selects the previous (-1) or next (1) operation in the current lane.
function selectAdjacent(by) {
  if (view.focus < 0) return selectInitial();
  const lane = ops.lane[view.focus];
  let at = laneIndexOf(view.focus) + by;
  while (at >= lanes.start[lane] && at < lanes.start[lane + 1] && view.hidden[ops.outcome[lanes.members[at]]]) at += by;
  if (at < lanes.start[lane] || at >= lanes.start[lane + 1]) return announce(by > 0 ? "last operation in this lane" : "first operation in this lane");
  focusOn(lanes.members[at]);
}

/// Selects the operation nearest in time in the lane above (-1) or below (1).
function selectInAdjacentLane(by) {
  if (view.focus < 0) return selectInitial();
  const time = ops.invoked[view.focus];
  for (let row = view.row[ops.lane[view.focus]] + by; row >= 0 && row < view.shown.length; row += by) {
    const i = nearestIn(view.shown[row], time);
    if (i >= 0) return focusOn(i);
  }
  announce(by > 0 ? "the last lane" : "the first lane");
}

function nearestIn(lane, time) {
  const after = firstAfter(lane, time);
  const near = [after - 1, after].filter((at) => at >= lanes.start[lane] && at < lanes.start[lane + 1]);
  near.sort((a, b) => Math.abs(ops.invoked[lanes.members[a]] - time) - Math.abs(ops.invoked[lanes.members[b]] - time));
  return near.length ? lanes.members[near[0]] : -1;
}

/// Selects an initial operation, near the top left of the visible area.
function selectInitial() {
  const first = Math.floor($("scroller").scrollTop / view.laneHeight);
  for (let row = first; row < view.shown.length; row++) {
    const i = nearestIn(view.shown[row], Math.max(view.from, 0));
    if (i >= 0) return focusOn(i);
  }
}

function listenToPointer() {
  const canvas = $("timeline"), pointers = new Map();
  let dragDistance = 0, pinch = 0;
  const place = (event) => {
    const box = canvas.getBoundingClientRect();
    return [event.clientX - box.left, event.clientY - box.top];
  };
  canvas.addEventListener("pointerdown", (event) => {
    pointers.set(event.pointerId, place(event));
    canvas.setPointerCapture(event.pointerId);
    dragDistance = 0;
    pinch = 0;
  });
  canvas.addEventListener("pointermove", (event) => {
    const [x, y] = place(event);
    const before = pointers.get(event.pointerId);
    if (!before) return updateHover(x, y);
    pointers.set(event.pointerId, [x, y]);
    if (pointers.size === 2) {
      const [[a], [b]] = [...pointers.values()];
      const pointerDistance = Math.max(Math.abs(a - b), 20);
      if (pinch) zoom(pinch / pointerDistance, toTime((a + b) / 2));
      pinch = pointerDistance;
      dragDistance = 99;
      return;
    }
    dragDistance += Math.abs(x - before[0]) + Math.abs(y - before[1]);
    if (dragDistance < 4) return;
    canvas.classList.add("dragging");
    pan((before[0] - x) / (view.width - view.gutter));
    if (event.pointerType === "mouse") $("scroller").scrollTop += before[1] - y;
  });
  const release = (event) => {
    if (!pointers.delete(event.pointerId)) return;
    canvas.classList.remove("dragging");
    pinch = 0;
    if (event.type === "pointerup" && dragDistance < 4) {
      const i = operationAt(...place(event));
      if (i >= 0) focusOn(i);
      else { view.focus = -1; scheduleRedraw(); }
    }
  };
  canvas.addEventListener("pointerup", release);
  canvas.addEventListener("pointercancel", release);
  canvas.addEventListener("pointerleave", () => updateHover(-1, -1));
  canvas.addEventListener("dblclick", (event) => zoom(0.4, toTime(place(event)[0])));
  canvas.addEventListener("wheel", (event) => {
    event.preventDefault();
    const unit = event.deltaMode === 1 ? 16 : event.deltaMode === 2 ? 200 : 1;
    const sideways = event.shiftKey ? event.deltaY || event.deltaX : event.deltaX;
    if (event.altKey) $("scroller").scrollTop += event.deltaY * unit;
    else if (event.shiftKey || Math.abs(event.deltaX) > Math.abs(event.deltaY)) pan(sideways * unit / view.width);
    else zoom(Math.exp(Math.max(-240, Math.min(240, event.deltaY * unit)) * 0.0025), toTime(place(event)[0]));
  }, { passive: false });
}

function updateHover(x, y) {
  const i = operationAt(x, y), annotation = annotationAt(x, y);
  if (i === view.hover && !annotation && !view.annotation) return;
  view.hover = i;
  view.annotation = annotation;
  $("timeline").classList.toggle("over", i >= 0);
  scheduleRedraw();
}

function listenToOverview() {
  const canvas = $("overview");
  const move = (event) => {
    const box = canvas.getBoundingClientRect();
    const middle = (event.clientX - box.left) / box.width * span;
    const half = (view.until - view.from) / 2;
    setRange(middle - half, middle + half);
  };
  canvas.addEventListener("pointerdown", (event) => { canvas.setPointerCapture(event.pointerId); move(event); });
  canvas.addEventListener("pointermove", (event) => { if (canvas.hasPointerCapture(event.pointerId)) move(event); });
  canvas.addEventListener("wheel", (event) => { event.preventDefault(); zoom(Math.exp(event.deltaY * 0.0025)); }, { passive: false });
}

/// Shortcuts that apply while the timeline has keyboard focus.
const TIMELINE_KEYS = {
  ArrowLeft: () => pan(-0.2), ArrowRight: () => pan(0.2),
  ArrowUp: () => { $("scroller").scrollTop -= view.laneHeight; }, ArrowDown: () => { $("scroller").scrollTop += view.laneHeight; },
  "Shift+ArrowLeft": () => selectAdjacent(-1), "Shift+ArrowRight": () => selectAdjacent(1),
  "Shift+ArrowUp": () => selectInAdjacentLane(-1), "Shift+ArrowDown": () => selectInAdjacentLane(1),
  h: () => selectAdjacent(-1), l: () => selectAdjacent(1), k: () => selectInAdjacentLane(-1), j: () => selectInAdjacentLane(1),
  PageUp: () => { $("scroller").scrollTop -= view.height - view.pinned; },
  PageDown: () => { $("scroller").scrollTop += view.height - view.pinned; },
  Home: () => setRange(0, view.until - view.from), End: () => setRange(span - (view.until - view.from), span),
  Enter: () => (view.focus >= 0 ? showOperations([view.focus]) : selectInitial()),
  Escape: () => { view.focus = -1; scheduleRedraw(); },
};

/// Shortcuts that apply everywhere except in input fields and dialogs.
const PAGE_KEYS = {
  "+": () => zoom(0.6), "=": () => zoom(0.6), "-": () => zoom(1 / 0.6), "_": () => zoom(1 / 0.6), 0: showAll,
  c: selectNextInViolation, n: () => jumpToMatch(1), p: () => jumpToMatch(-1), N: () => jumpToMatch(-1), t: nextTheme,
  "/": () => $("query").focus(), "?": () => $("help").showModal(),
};

function listenToKeys() {
  document.addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input, dialog")) return;
    const inTimeline = event.target.id === "timeline";
    const shifted = event.shiftKey && event.key.startsWith("Arrow") ? `Shift+${event.key}` : event.key;
    const handler = (inTimeline && TIMELINE_KEYS[shifted]) || PAGE_KEYS[event.key];
    if (!handler) return;
    event.preventDefault();
    handler();
  });
  $("query").addEventListener("keydown", (event) => {
    if (event.key === "Escape") { event.preventDefault(); $("query").value = ""; runSearch(""); $("timeline").focus(); }
    // The form would not submit, because its button is disabled until there is a match.
    if (event.key === "Enter") { event.preventDefault(); searchNow(); jumpToMatch(event.shiftKey ? -1 : 1); }
  });
}

let debounceTimer = 0;

function searchNow() {
  clearTimeout(debounceTimer);
  if ($("query").value.trim() !== search.query) runSearch($("query").value);
}

function listenToButtons() {
  const on = (id, handler) => $(id).addEventListener("click", handler);
  on("go", () => { selectNextInViolation(); $("timeline").focus({ preventScroll: true }); $("history").scrollIntoView({ block: "nearest", behavior: reducedMotion.matches ? "auto" : "smooth" }); });
  on("zoom-in", () => zoom(0.5));
  on("zoom-out", () => zoom(2));
  on("zoom-all", showAll);
  on("previous", () => { searchNow(); jumpToMatch(-1); });
  on("only", () => setLaneFilter(!view.only));
  on("theme", nextTheme);
  on("help-open", () => $("help").showModal());
  $("search").addEventListener("submit", (event) => { event.preventDefault(); searchNow(); jumpToMatch(1); });
  // Debounce, so that a large history is not searched on every keystroke.
  $("query").addEventListener("input", () => { clearTimeout(debounceTimer); debounceTimer = setTimeout(searchNow, 120); });
  $("query").addEventListener("search", searchNow);
  document.querySelectorAll(".chip[data-outcome]").forEach((chip) => chip.addEventListener("click", () => {
    const outcome = Number(chip.dataset.outcome);
    view.hidden[outcome] = !view.hidden[outcome];
    chip.setAttribute("aria-pressed", String(!view.hidden[outcome]));
    if (search.hits) runSearch(search.query);
    scheduleRedraw();
  }));
}
