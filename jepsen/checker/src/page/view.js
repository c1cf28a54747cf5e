// The view state: the visible time range and lanes, and the selected operation.
//
// All other scripts read this one object. After modifying it, call `scheduleRedraw`, which schedules a
// single redraw for the next frame.

const RANGE_MIN = usesEventIndexes ? 4 : 20;
const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

const view = {
  from: 0, until: span,
  // Sizes in CSS pixels. The gutter holds lane names, and the pinned header does not scroll.
  width: 0, height: 0, gutter: 0, pinned: 0, laneHeight: 24,
  // The lane in each row, and the row of each lane (-1 if hidden).
  shown: Uint32Array.from({ length: lanes.count }, (_, lane) => lane),
  row: Int32Array.from({ length: lanes.count }, (_, lane) => lane),
  only: false,
  hidden: [false, false, false],
  // The selected and hovered operations, or -1.
  focus: -1, hover: -1,
  // The details of the hovered node span or fault, if any.
  annotation: null,
};

const listeners = [];
let frame = 0;

function scheduleRedraw() {
  if (frame) return;
  frame = requestAnimationFrame(() => {
    frame = 0;
    for (const listener of listeners) listener();
  });
}

const toX = (time) => view.gutter + (time - view.from) / (view.until - view.from) * (view.width - view.gutter);
const toTime = (x) => view.from + (x - view.gutter) / (view.width - view.gutter) * (view.until - view.from);

/// The time that may be shown before and after the history. It leaves room for a badge, which is
/// drawn to the left of its bar.
const rangeMargin = () => span * Math.max(0.02, 22 / Math.max(view.width - view.gutter, 220));

/// Sets the visible time range, clamped to the history plus its margins.
function setRange(from, until) {
  const margin = rangeMargin();
  const length = Math.min(Math.max(until - from, RANGE_MIN), span + 2 * margin);
  const middle = (from + until) / 2;
  let start = Math.max(middle - length / 2, -margin);
  start = Math.min(start, span + margin - length);
  view.from = start;
  view.until = start + length;
  scheduleRedraw();
}

let animationFrame = 0;

/// Animates to a time range, or jumps there if the user prefers reduced motion.
function animateRange(from, until) {
  cancelAnimationFrame(animationFrame);
  if (reducedMotion.matches) return setRange(from, until);
  const began = performance.now();
  const start = [view.from, view.until];
  const step = (now) => {
    const part = Math.min(1, Math.max(0, (now - began) / 220));
    const eased = 1 - (1 - part) ** 3;
    setRange(start[0] + (from - start[0]) * eased, start[1] + (until - start[1]) * eased);
    if (part < 1) animationFrame = requestAnimationFrame(step);
  };
  animationFrame = requestAnimationFrame(step);
}

/// Zooms around the time `at`. A factor below 1 zooms in.
function zoom(factor, at = (view.from + view.until) / 2) {
  cancelAnimationFrame(animationFrame);
  const length = view.until - view.from;
  // Clamp the length first, so that the view does not drift at the zoom limit.
  const wanted = Math.max(length * factor, RANGE_MIN);
  const from = at - (at - view.from) * (wanted / length);
  setRange(from, from + wanted);
}

function pan(part) {
  const by = (view.until - view.from) * part;
  setRange(view.from + by, view.until + by);
}

const showAll = () => animateRange(-rangeMargin(), span + rangeMargin());

/// Zooms to fit the given operations, with padding.
function showOperations(list) {
  if (!list.length) return;
  let from = Infinity, until = -Infinity;
  for (const i of list) {
    from = Math.min(from, ops.invoked[i]);
    // Use the invocation time for an unknown outcome, whose bar may reach the end of the history.
    until = Math.max(until, ops.returned[i] < 0 ? ops.invoked[i] : ops.returned[i]);
  }
  const space = Math.max((until - from) * 0.25, RANGE_MIN / 2, usesEventIndexes ? 2 : 0);
  animateRange(from - space, until + space);
}

/// Brings an operation into view with as little movement as possible.
function reveal(i) {
  const until = ops.returned[i] < 0 ? ops.invoked[i] : ops.returned[i];
  const length = view.until - view.from;
  if (ops.invoked[i] < view.from || until > view.until) {
    const middle = (ops.invoked[i] + until) / 2;
    const wanted = Math.max(length, (until - ops.invoked[i]) * 1.5);
    animateRange(middle - wanted / 2, middle + wanted / 2);
  }
  revealLane(ops.lane[i]);
}

function revealLane(lane) {
  const scroller = $("scroller");
  const row = view.row[lane];
  if (row < 0) return;
  const top = row * view.laneHeight, space = view.height - view.pinned;
  if (top < scroller.scrollTop) scroller.scrollTop = top - view.laneHeight;
  else if (top + view.laneHeight > scroller.scrollTop + space) scroller.scrollTop = top + 2 * view.laneHeight - space;
}

/// Shows only the lanes flagged in `wanted`, or all lanes if it is null.
function showLanes(wanted) {
  const shown = [];
  view.row.fill(-1);
  for (let lane = 0; lane < lanes.count; lane++) {
    if (wanted && !wanted[lane]) continue;
    view.row[lane] = shown.length;
    shown.push(lane);
  }
  view.shown = Uint32Array.from(shown);
  layOut();
}

/// Selects operation `i`, and scrolls it into view.
function focusOn(i, { quietly = false } = {}) {
  view.focus = i;
  view.hover = -1;
  view.annotation = null;
  if (i >= 0) {
    if (view.row[ops.lane[i]] < 0) setLaneFilter(false);
    reveal(i);
    if (!quietly) announce(describeOperation(i));
  }
  scheduleRedraw();
}
