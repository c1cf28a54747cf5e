// Decodes the embedded JSON into typed arrays, and indexes the operations by lane (timeline row).
//
// Everything here is computed once and never changed. Times are relative to `data.origin`, the
// first timestamp of the history.

const OK = 0, FAIL = 1, INFO = 2;

const data = JSON.parse(document.getElementById("data").textContent);
const ops = readColumns(data.operations);
const lanes = sortIntoLanes(ops, data.lanes);
// At least 1, to avoid division by zero.
const span = Math.max(data.end, 1);

function readColumns(columns) {
  const count = columns.index.length;
  const invoked = new Float64Array(count);
  const returned = new Float64Array(count);
  const outcome = new Uint8Array(count);
  const index = new Float64Array(count);
  let now = 0, place = 0;
  for (let i = 0; i < count; i++) {
    now += columns.invoked[i];
    place += columns.index[i];
    index[i] = place;
    invoked[i] = now;
    returned[i] = columns.took[i] < 0 ? -1 : now + columns.took[i];
    outcome[i] = columns.outcome[i] === "o" ? OK : columns.outcome[i] === "f" ? FAIL : INFO;
  }
  // An empty column means that no operation has the field.
  const whole = (column) => (column.length ? Int32Array.from(column) : new Int32Array(count).fill(-1));
  return {
    count, invoked, returned, outcome,
    index, process: columns.process,
    lane: whole(columns.lane),
    f: whole(columns.f), key: whole(columns.key),
    input: whole(columns.input), value: whole(columns.value),
    node: whole(columns.node), request: whole(columns.request), error: whole(columns.error),
    fields: whole(columns.fields),
    // The end of each bar. With an unknown outcome, that is the next invocation in its lane.
    shownUntil: new Float64Array(count),
    // Per operation: whether it is a read, its 1-based number in the violation (or 0), and its
    // position in the linearization (or -1).
    reads: null, violationNumber: new Uint8Array(count), step: new Int32Array(count).fill(-1),
  };
}

/// Groups operations by lane, in invocation order, so that a binary search finds the visible ones.
function sortIntoLanes(ops, processes) {
  const start = new Uint32Array(processes.length + 1);
  for (let i = 0; i < ops.count; i++) start[ops.lane[i] + 1]++;
  for (let lane = 0; lane < processes.length; lane++) start[lane + 1] += start[lane];
  const next = start.slice();
  const members = new Uint32Array(ops.count);
  for (let i = 0; i < ops.count; i++) members[next[ops.lane[i]]++] = i;
  for (let lane = 0; lane < processes.length; lane++) {
    for (let at = start[lane]; at < start[lane + 1]; at++) {
      const i = members[at];
      const following = at + 1 < start[lane + 1] ? ops.invoked[members[at + 1]] : data.end;
      ops.shownUntil[i] = ops.returned[i] < 0 ? Math.max(following, ops.invoked[i]) : ops.returned[i];
    }
  }
  return { count: processes.length, processes, start, members };
}

/// Returns the index in `lanes.members` of the lane's first operation invoked after `time`.
function firstAfter(lane, time) {
  let low = lanes.start[lane], high = lanes.start[lane + 1];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (ops.invoked[lanes.members[middle]] <= time) low = middle + 1; else high = middle;
  }
  return low;
}

/// Returns the index of operation `i` in `lanes.members`.
function laneIndexOf(i) {
  let at = firstAfter(ops.lane[i], ops.invoked[i]) - 1;
  while (at > lanes.start[ops.lane[i]] && lanes.members[at] !== i) at--;
  return at;
}

const textOf = (number) => (number < 0 ? "" : data.texts[number]);

data.culprits.forEach((i, number) => { ops.violationNumber[i] = Math.min(number + 1, 255); });
// The key that all conflicting operations share, or -1.
const violationKey = (() => {
  const keys = new Set(data.culprits.map((i) => ops.key[i]));
  return keys.size === 1 && textOf(ops.f[data.culprits[0]]) !== "txn" ? [...keys][0] : -1;
})();
if (data.order) data.order.operation.forEach((i, step) => { ops.step[i] = step; });
ops.reads = (() => {
  const reading = data.texts.map((text) => /^(r|read|get|list|scan|txn-read)\b/i.test(text));
  return Uint8Array.from(ops.f, (f) => (f >= 0 && reading[f] ? 1 : 0));
})();
