// Draws the timeline, with one row per lane and one bar per operation.
//
// Only visible operations are processed. Those narrower than `BAR_MIN` pixels go into a histogram
// with `COLUMN`-pixel buckets, so the number of draw calls per lane is bounded by its width.

const BAR_MIN = 2.5, COLUMN = 2, TEXT_MIN = 24, DIM = 0.22, OTHER_KEY_DIM = 0.4;
// Four counters per bucket: ok, fail, info and search matches.
let columns = new Uint16Array(0);
let charWidth = 0;

function drawLanes(ctx) {
  const scroll = $("scroller").scrollTop;
  const first = Math.floor(scroll / view.laneHeight);
  const last = Math.min(view.shown.length, first + Math.ceil((view.height - view.pinned) / view.laneHeight) + 1);
  const needed = 4 * (Math.ceil((view.width - view.gutter) / COLUMN) + 1);
  if (columns.length !== needed) columns = new Uint16Array(needed);
  ctx.font = fonts.bar;
  charWidth = ctx.measureText("0").width;
  ctx.save();
  ctx.beginPath();
  ctx.rect(view.gutter, view.pinned, view.width - view.gutter, view.height - view.pinned);
  ctx.clip();
  for (let row = first; row < last; row++) drawLane(ctx, view.shown[row], topOf(row, scroll));
  for (let row = first; row < last; row++) drawMarks(ctx, view.shown[row], topOf(row, scroll));
  ctx.restore();
  drawLaneNames(ctx, first, last, scroll);
}

const topOf = (row, scroll) => view.pinned + row * view.laneHeight - scroll;

function drawLane(ctx, lane, top) {
  ctx.fillStyle = palette.line;
  ctx.globalAlpha = 0.6;
  ctx.fillRect(view.gutter, Math.round(top + view.laneHeight) - 0.5, view.width, 0.5);
  ctx.globalAlpha = 1;
  const y = top + 4, height = view.laneHeight - 8;
  const scale = (view.width - view.gutter) / (view.until - view.from);
  const begin = Math.max(lanes.start[lane], firstAfter(lane, view.from) - 1);
  const end = firstAfter(lane, view.until);
  let counted = false;
  for (let at = begin; at < end; at++) {
    const i = lanes.members[at];
    const outcome = ops.outcome[i];
    if (view.hidden[outcome]) continue;
    const x = (ops.invoked[i] - view.from) * scale;
    const width = (ops.shownUntil[i] - ops.invoked[i]) * scale;
    if (width >= BAR_MIN) {
      drawBar(ctx, i, view.gutter + x, width, y, height);
      continue;
    }
    if (x < 0) continue;
    const column = 4 * Math.floor(x / COLUMN);
    columns[column + outcome]++;
    if (search.hits && search.hits[i]) columns[column + 3]++;
    counted = true;
  }
  if (counted) drawColumns(ctx, y, height);
}

/// Draws and clears a lane's histogram, in which dips show when the client was stalled.
function drawColumns(ctx, y, height) {
  const dim = search.hits ? DIM : 1;
  let maximum = 1;
  for (let column = 0; column < columns.length; column += 4) {
    maximum = Math.max(maximum, columns[column] + columns[column + 1] + columns[column + 2]);
  }
  const each = (draw) => {
    for (let column = 0; column < columns.length; column += 4) {
      const all = columns[column] + columns[column + 1] + columns[column + 2];
      if (all) draw(view.gutter + column / 4 * COLUMN, columns[column], columns[column + 1], columns[column + 2], all, columns[column + 3]);
    }
  };
  ctx.fillStyle = palette.ok;
  ctx.globalAlpha = dim * 0.82;
  each((x, ok, fail, info, all) => {
    if (!ok) return;
    const part = height * (0.25 + 0.75 * all / maximum);
    ctx.fillRect(x, y + height - part, COLUMN, part);
  });
  ctx.globalAlpha = dim;
  ctx.fillStyle = palette.fail;
  each((x, ok, fail, info, all) => {
    if (!fail) return;
    const part = 3 + height * 0.4 * fail / maximum;
    ctx.fillRect(x, y + height - part, COLUMN, part);
  });
  ctx.fillStyle = palette.info;
  each((x, ok, fail, info, all) => {
    if (info) ctx.fillRect(x, y - 1, COLUMN, Math.max(4, height * info / all));
  });
  ctx.globalAlpha = 1;
  ctx.fillStyle = palette.match;
  each((x, ok, fail, info, all, matches) => {
    if (matches) ctx.fillRect(x, y - 2, COLUMN, height + 4);
  });
  columns.fill(0);
}

function drawBar(ctx, i, x, width, y, height) {
  const outcome = ops.outcome[i];
  const left = Math.max(x, view.gutter - 8);
  const right = Math.min(x + width - (width > 6 ? 1 : 0), view.width + 8);
  const size = Math.max(right - left, 1.5);
  const hit = search.hits && search.hits[i];
  if (search.hits) ctx.globalAlpha = hit ? 1 : DIM;
  else ctx.globalAlpha = violationKey >= 0 && ops.key[i] !== violationKey ? OTHER_KEY_DIM : 1;
  let ink;
  if (outcome === OK) {
    ink = ops.reads[i] ? palette["read-text"] : palette["ok-text"];
    ctx.fillStyle = ops.reads[i] ? palette.read : palette.ok;
    roundedRectPath(ctx, left, y, size, height, 3);
    ctx.fill();
    if (ops.reads[i]) {
      ctx.fillStyle = palette.ok;
      ctx.fillRect(left, y + height - 1.5, size, 1.5);
    }
  } else if (outcome === FAIL) {
    ink = palette["fail-text"];
    ctx.fillStyle = palette.panel;
    ctx.strokeStyle = palette.fail;
    ctx.lineWidth = 1;
    roundedRectPath(ctx, left + 0.5, y + 0.5, Math.max(size - 1, 1), height - 1, 3);
    ctx.fill();
    ctx.stroke();
    ctx.fillStyle = palette.fail;
  } else {
    ink = palette["info-text"];
    drawOpenBar(ctx, left, y, size, height);
  }
  // Keep the label visible if the bar starts off screen.
  const from = Math.max(left, view.gutter) + 5, space = right - from - 4;
  if (space >= TEXT_MIN - 10) {
    ctx.font = fonts.bar;
    ctx.textBaseline = "middle";
    ctx.fillStyle = ink;
    const text = shorten(keyedLabel(i), Math.floor(space / charWidth));
    ctx.fillText(text, from, y + height / 2 + 0.5, space);
    // Strike through a failed operation.
    if (outcome === FAIL) ctx.fillRect(from, y + height / 2, Math.min(space, text.length * charWidth), 1);
  } else if (outcome === FAIL) {
    ctx.fillRect(left, y + height / 2, size, 1);
  }
  if (hit) {
    ctx.fillStyle = palette.match;
    ctx.fillRect(left, y - 2.5, size, 2.5);
    ctx.fillRect(left, y + height, size, 2.5);
  }
  ctx.globalAlpha = 1;
}

/// Draws an operation with an unknown outcome as a hatched bar that fades out.
function drawOpenBar(ctx, x, y, width, height) {
  const alpha = ctx.globalAlpha;
  const body = width > 30 ? width - Math.min(width * 0.4, 60) : width;
  ctx.fillStyle = palette["info-ground"];
  ctx.fillRect(x, y, body, height);
  ctx.fillStyle = pattern(ctx, "rising", palette.info);
  ctx.globalAlpha = alpha * 0.45;
  ctx.fillRect(x, y, body, height);
  const tail = width - body;
  for (let part = 0; part < tail; part += 6) {
    ctx.globalAlpha = alpha * 0.5 * (1 - part / tail);
    ctx.fillRect(x + body + part, y, Math.min(6, tail - part), height);
  }
  ctx.globalAlpha = alpha;
  ctx.fillStyle = palette.info;
  ctx.fillRect(x, y, Math.min(2, width), height);
  ctx.fillRect(x, y, body, 1);
  ctx.fillRect(x, y + height - 1, body, 1);
}

function roundedRectPath(ctx, x, y, width, height, radius) {
  ctx.beginPath();
  ctx.roundRect(x, y, width, height, Math.min(radius, width / 2, height / 2));
}

/// Outlines the conflicting, hovered and selected operations, on top of all bars.
function drawMarks(ctx, lane, top) {
  const marked = data.culprits.concat(view.hover >= 0 ? [view.hover] : [], view.focus >= 0 ? [view.focus] : []);
  drawCallouts(ctx, lane, top);
  for (const i of marked) {
    if (ops.lane[i] !== lane) continue;
    const x = Math.max(toX(ops.invoked[i]), view.gutter - 20);
    const until = Math.min(toX(ops.shownUntil[i]), view.width + 20);
    const width = Math.max(until - x, 3), height = view.laneHeight - 8;
    if (until < view.gutter - 10 || x > view.width + 10) continue;
    if (ops.violationNumber[i]) {
      ctx.strokeStyle = palette.culprit;
      ctx.lineWidth = 2;
      roundedRectPath(ctx, x - 1.5, top + 2.5, width + 2, height + 3, 4);
      ctx.stroke();
      drawBadge(ctx, x - 1, top + view.laneHeight / 2, ops.violationNumber[i]);
    }
    if (i === view.focus || i === view.hover) {
      ctx.strokeStyle = palette.ink;
      ctx.lineWidth = i === view.focus ? 1.5 : 1;
      roundedRectPath(ctx, x - 3.5, top + 0.5, width + 6, height + 7, 6);
      ctx.stroke();
    }
  }
}

/// Draws the label of each conflicting operation next to its bar, if the bar is too short for it.
function drawCallouts(ctx, lane, top) {
  ctx.font = fonts.bar;
  ctx.textBaseline = "middle";
  // Go from right to left, so that the last operation, usually the offending one, always has space.
  let limit = view.width;
  for (const i of data.culprits.filter((i) => ops.lane[i] === lane).sort((a, b) => b - a)) {
    const from = Math.max(toX(ops.invoked[i]), view.gutter), until = toX(ops.shownUntil[i]);
    if (until < view.gutter || from > limit) continue;
    const text = keyedLabel(i), width = text.length * charWidth + 10;
    const beforeBadge = from - 20;
    const x = until + 6 + width <= limit ? until + 6 : Math.max(beforeBadge - width, view.gutter);
    limit = beforeBadge;
    if (Math.min(until, view.width) - from >= width) continue;
    limit = Math.min(limit, x);
    ctx.fillStyle = palette.panel;
    roundedRectPath(ctx, x, top + 3, width, view.laneHeight - 6, 3);
    ctx.fill();
    ctx.fillStyle = palette.culprit;
    ctx.fillText(text, x + 5, top + view.laneHeight / 2 + 0.5);
  }
}

function drawBadge(ctx, x, y, number) {
  const at = Math.max(x - 9, view.gutter + 9);
  ctx.fillStyle = palette.culprit;
  ctx.beginPath();
  ctx.arc(at, y, 8, 0, 7);
  ctx.fill();
  ctx.fillStyle = palette["culprit-text"];
  ctx.font = fonts.strong;
  ctx.textAlign = "center";
  ctx.fillText(number, at, y + 0.5);
  ctx.textAlign = "left";
}

function drawLaneNames(ctx, first, last, scroll) {
  ctx.save();
  ctx.beginPath();
  ctx.rect(0, view.pinned, view.gutter, view.height - view.pinned);
  ctx.clip();
  ctx.fillStyle = palette.panel;
  ctx.fillRect(0, view.pinned, view.gutter, view.height);
  ctx.textBaseline = "middle";
  const activeOperation = view.hover >= 0 ? view.hover : view.focus;
  for (let row = first; row < last; row++) {
    const lane = view.shown[row];
    const middle = topOf(row, scroll) + view.laneHeight / 2;
    const own = activeOperation >= 0 && ops.lane[activeOperation] === lane;
    ctx.font = fonts.label;
    ctx.fillStyle = own ? palette.ink : palette.muted;
    const name = view.gutter < 100 ? `proc ${shorten(processName(lanes.processes[lane][0]), 8)}` : laneName(lane);
    ctx.fillText(name, 12, middle, view.gutter - 16);
    if (own) ctx.fillRect(0, middle - 8, 3, 16);
  }
  ctx.fillStyle = palette.line;
  ctx.fillRect(view.gutter - 1, view.pinned, 1, view.height);
  ctx.restore();
}

/// Returns the operation at or within a few pixels of a point, or -1.
function operationAt(x, y) {
  if (x < view.gutter || y < view.pinned) return -1;
  const row = Math.floor((y - view.pinned + $("scroller").scrollTop) / view.laneHeight);
  if (row >= view.shown.length) return -1;
  const lane = view.shown[row];
  const after = firstAfter(lane, toTime(x));
  let best = -1, nearest = 5;
  for (let at = Math.max(after - 3, lanes.start[lane]); at < Math.min(after + 2, lanes.start[lane + 1]); at++) {
    const i = lanes.members[at];
    if (view.hidden[ops.outcome[i]]) continue;
    const from = toX(ops.invoked[i]), until = toX(ops.shownUntil[i]);
    // Give conflicting operations a larger hit area, so that they are easy to select in a dense
    // lane.
    const distance = Math.max(from - x, x - until, 0) - (ops.violationNumber[i] ? 3 : 0);
    if (distance < nearest || (distance === nearest && from <= x)) { best = i; nearest = distance; }
  }
  return best;
}
