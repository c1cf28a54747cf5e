// Lays out and draws the page, initially zoomed to the violation if there is one.

const COMPACT_LANES_THRESHOLD = 40, SHOWN_STEPS = 3;

/// Recomputes the sizes that depend on the window and the number of visible lanes.
function layOut() {
  const scroller = $("scroller");
  view.laneHeight = lanes.count > COMPACT_LANES_THRESHOLD ? 22 : 26;
  view.pinned = pinnedHeight();
  const total = view.pinned + view.shown.length * view.laneHeight + 6;
  const maximum = Math.max(340, Math.round(innerHeight * 0.66), view.pinned + 6 * view.laneHeight);
  view.height = Math.min(Math.max(total, view.pinned + 3 * view.laneHeight), maximum);
  scroller.style.height = `${view.height + 1}px`;
  $("spacer").style.height = `${Math.max(0, total - view.height)}px`;
  view.width = scroller.clientWidth;
  view.gutter = view.width < 560 ? 68 : 116;
  $("timeline").style.width = `${view.width}px`;
  $("timeline").style.height = `${view.height}px`;
  scheduleRedraw();
}

function draw() {
  const ctx = prepareCanvas($("timeline"), view.width, view.height);
  drawBackground(ctx);
  drawAxis(ctx);
  drawLanes(ctx);
  ctx.fillStyle = palette.panel;
  ctx.fillRect(0, AXIS_HEIGHT + 1, view.gutter - 1, view.pinned - AXIS_HEIGHT - 1);
  ctx.font = fonts.label;
  ctx.textBaseline = "middle";
  ctx.fillStyle = palette.muted;
  if (strips) ctx.fillText("faults", 12, AXIS_HEIGHT + 1 + STRIP_HEIGHT / 2, view.gutter - 16);
  drawStrips(ctx);
  drawNodes(ctx);
  drawGuides(ctx);
  drawOverview();
  const length = view.until - view.from;
  $("range").textContent = `${formatTime(Math.max(view.from, 0), length / 1000)} to ${formatTime(view.until, length / 1000)}`;
  renderDetail();
  const activeOperation = view.hover >= 0 ? view.hover : view.focus;
  for (const row of $("culprits").children) row.classList.toggle("current", Number(row.dataset.operation) === activeOperation);
}

function open() {
  renderSummary();
  renderViolation();
  linkCycles();
  renderNotes();
  setTheme("system");
  $("only").hidden = lanes.count < 8;
  layOut();
  listeners.push(draw);
  renderLinearization();
  listenToPointer();
  listenToOverview();
  listenToKeys();
  listenToButtons();
  renderMatchCount();
  $("scroller").addEventListener("scroll", scheduleRedraw);
  addEventListener("resize", layOut);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", readPalette);
  const subject = data.subject ?? data.culprits.at(-1);
  if (subject === undefined) return setRange(-rangeMargin(), span + rangeMargin());
  // Jump to the violation, or to where the search is stuck, without an animation.
  if (lanes.count > COMPACT_LANES_THRESHOLD && data.culprits.length) setLaneFilter(true);
  const { invoked, returned } = ops;
  const lastSteps = data.subject === null ? [] : data.order?.operation.slice(-SHOWN_STEPS) ?? [];
  // A call with an unknown outcome may have begun long before the last steps.
  const shown = [subject, ...data.culprits, ...lastSteps].filter((i) => !lastSteps.length || returned[i] >= 0);
  const from = Math.min(...shown.map((i) => invoked[i]));
  const until = Math.max(...shown.map((i) => Math.max(invoked[i], returned[i])));
  const space = Math.max((until - from) * 0.3, RANGE_MIN / 2);
  setRange(from - space, until + space);
  view.focus = subject;
  revealLane(ops.lane[view.focus]);
}

open();
