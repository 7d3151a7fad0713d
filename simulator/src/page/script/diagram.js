// Draws the axis, the processes and the operations.

// ---------------------------------------------------------------- diagram

const canvas = byId('canvas');
const pen = canvas.getContext('2d');
const AXIS = 92;
const HEAD = 34;
const MAP = 46;
const LANE = 8; // Half the width of a node's bar.
let [width, height, ratio] = [0, 0, 1];
let columns = []; // For each process { x, width, left }, or null if it is hidden.
let diagramWidth = 0;
let operationWidth = 15;
let hits = []; // Rectangles that react to the mouse: { x, y, w, h, what, index, tip }.
let drawnLines = []; // Lines of datagrams: [index, x1, y1, x2, y2].
let drawn = {};
let taken = []; // Positions covered by labels.

function layOut() {
  const visible = processes.filter((process) => wanted.processes[process.index]);
  const room = width - AXIS - MAP - 12;
  let [needs, total] = [[], Infinity];
  for (operationWidth of [15, 11, 8]) {
    if (total <= room) break;
    needs = visible.map((process) => (process.isNode ? 92 : Math.max(64, process.lanes * (operationWidth + 2) + 14 + 2 * operationWidth)));
    total = needs.reduce((sum, need) => sum + need, 0);
  }
  const stretch = total < room && total > 0 ? Math.min(room / total, 2.6) : 1;
  columns = processes.map(() => null);
  let left = AXIS + Math.max(0, (room - total * stretch) / 2);
  visible.forEach((process, place) => {
    const columnWidth = needs[place] * stretch;
    // Operations are drawn to the right of their client's line.
    const beside = process.isNode ? 0 : process.lanes * (operationWidth + 2) + 7;
    columns[process.index] = { left, width: columnWidth, x: left + Math.max(14, (columnWidth - beside) / 2) };
    left += columnWidth;
  });
  diagramWidth = left + 12;
  view.scroll = Math.max(0, Math.min(view.scroll, diagramWidth - (width - MAP)));
}
const scale = () => (height - HEAD) / (view.to - view.from);
const yOf = (time) => HEAD + (time - view.from) * scale();
const timeOf = (y) => view.from + (y - HEAD) / scale();
// The x position at which lines to or from the column `other` touch the column of `process`.
function edge(process, other) {
  const column = columns[process];
  const half = processes[process].isNode ? LANE : 3;
  const x = column.x - view.scroll;
  return columns[other].x >= column.x ? x + half : x - half;
}

let queued = false;
function redraw() {
  if (queued) return;
  queued = true;
  requestAnimationFrame(() => { queued = false; draw(); });
}

function draw() {
  layOut();
  pen.setTransform(ratio, 0, 0, ratio, 0, 0);
  pen.globalAlpha = 1;
  pen.fillStyle = look.paper;
  pen.fillRect(0, 0, width, height);
  hits = [];
  taken = [];
  drawn = {
    from: view.from, to: view.to, datagrams: 0, arrows: 0, crosses: { }, kinds: {}, terms: [], candidates: [], crashes: [],
    pauses: [], operations: [], network: 0, disks: 0, violation: null, shown: shownCount,
  };
  pen.save();
  pen.beginPath();
  pen.rect(0, HEAD, width - MAP, height - HEAD);
  pen.clip();
  drawGrid();
  const across = jumpsInView();
  drawJumps(across);
  drawOperations();
  drawDatagrams();
  drawLives();
  if (drawn.datagrams <= LABELS_MAX) labelLines();
  labelJumps(across);
  drawSelection();
  pen.restore();
  drawAxis();
  drawHeads();
  drawSides();
  drawMap();
  reportDrawn();
}

function niceStep(span, most) {
  const rough = span / Math.max(1, most);
  const power = 10 ** Math.floor(Math.log10(Math.max(rough, 1)));
  for (const factor of [1, 2, 5, 10]) if (power * factor >= rough) return Math.max(1, power * factor);
  return power * 10;
}
function ticks() {
  const step = niceStep(view.to - view.from, (height - HEAD) / 52);
  const list = [];
  for (let time = Math.ceil(view.from / step) * step; time <= view.to; time += step) list.push(time);
  return [list, step];
}

function drawGrid() {
  pen.strokeStyle = look.line;
  pen.lineWidth = 1;
  pen.beginPath();
  for (const time of ticks()[0]) {
    const y = Math.round(yOf(time)) + 0.5;
    pen.moveTo(AXIS, y);
    pen.lineTo(width - MAP, y);
  }
  pen.stroke();
}

function drawAxis() {
  pen.fillStyle = look.paper;
  pen.globalAlpha = 0.88;
  pen.fillRect(0, HEAD, AXIS - 4, height - HEAD);
  pen.globalAlpha = 1;
  const [list, step] = ticks();
  const digits = Math.max(0, Math.min(6, Math.ceil(6 - Math.log10(step))));
  pen.font = `11px ${FONT}`;
  pen.textAlign = 'right';
  pen.textBaseline = 'middle';
  pen.fillStyle = look.soft;
  for (const time of list) {
    const y = yOf(time);
    if (y > HEAD + 6) pen.fillText(formatTime(time, digits), AXIS - 12, y);
  }
}

function drawHeads() {
  pen.fillStyle = look.desk;
  pen.fillRect(0, 0, width, HEAD);
  pen.fillStyle = look.line;
  pen.fillRect(0, HEAD - 1, width, 1);
  pen.textAlign = 'center';
  pen.textBaseline = 'middle';
  for (const process of processes) {
    const column = columns[process.index];
    if (!column) continue;
    const x = column.x - view.scroll;
    if (x < AXIS - column.width || x > width - MAP - 20) continue;
    pen.font = `600 13px ${FONT}`;
    pen.fillStyle = look.ink;
    pen.fillText(process.name, x, HEAD / 2 - 1);
    hits.push({ x: column.left - view.scroll, y: 0, w: column.width, h: HEAD, what: 'process', index: process.index, tip: headTip(process) });
  }
}
// Arrows that show that there are more columns to the left or right.
function drawSides() {
  pen.font = `700 16px ${FONT}`;
  pen.fillStyle = look.accent;
  pen.textAlign = 'center';
  if (diagramWidth - view.scroll > width - MAP + 14) pen.fillText('›', width - MAP - 8, HEAD / 2 - 2);
  if (view.scroll > 14) pen.fillText('‹', AXIS - 8, HEAD / 2 - 2);
}
function headTip(process) {
  if (process.isNode) return `Node ${process.name.slice(1)}`;
  return process.index === RAW ? 'Addresses used by the test itself' : `Client ${process.name.slice(1)}: ${grouped(process.operations.length)} operations`;
}

const inView = (from, to) => to >= view.from && from <= view.to;

// Draws lifelines, roles, pauses and crashes.
function drawLives() {
  for (const process of processes) {
    const column = columns[process.index];
    if (!column) continue;
    const x = column.x - view.scroll;
    pen.strokeStyle = look.life;
    pen.lineWidth = process.isNode ? 2 : 1;
    pen.beginPath();
    pen.moveTo(x, Math.max(HEAD, yOf(0)));
    pen.lineTo(x, Math.min(height, yOf(END)));
    pen.stroke();
    for (const [index, span] of process.roles.entries()) {
      if (!inView(span.from, span.to) || span.role === 'follower') continue;
      drawRole(process, x, span, index);
    }
    for (const moment of process.disk) if (inView(moment.at, moment.at)) drawDisk(process, x, moment);
    for (const span of process.paused) if (inView(span.from, span.to)) drawPause(process, x, span);
    for (const span of process.down) if (inView(span.from, span.to)) drawCrash(process, x, span);
  }
}
function clampSpan(span) {
  const top = Math.max(yOf(span.from), HEAD - 20);
  const bottom = Math.min(yOf(span.to), height + 20);
  return [top, Math.max(bottom, top + 2)];
}
function drawRole(process, x, span) {
  const [top, bottom] = clampSpan(span);
  const colour = termColour(span.term);
  const isLeader = span.role === 'leader';
  if (isLeader) {
    pen.fillStyle = colour;
    pen.fillRect(x - LANE, top, 2 * LANE, bottom - top);
    drawn.terms.push({ process: process.name, term: span.term, from: span.from, to: span.to, colour });
  } else {
    pen.fillStyle = look.paper;
    pen.fillRect(x - LANE, top, 2 * LANE, bottom - top);
    hatch(x - LANE, top, 2 * LANE, bottom - top, colour, 5, 2);
    pen.strokeStyle = colour;
    pen.lineWidth = 1;
    pen.strokeRect(x - LANE + 0.5, top + 0.5, 2 * LANE - 1, bottom - top - 1);
    drawn.candidates.push({ process: process.name, term: span.term, from: span.from, to: span.to });
  }
  hits.push({
    x: x - LANE, y: top, w: 2 * LANE, h: bottom - top, what: 'moment', index: span.moment.number,
    tip: `${process.name} ${isLeader ? 'is the leader in' : 'is a candidate in'} term ${span.term}\n${formatTime(span.from)} to ${formatTime(span.to)}`,
  });
  if (bottom - Math.max(top, HEAD) > 16 && isLeader) {
    const y = Math.max(top, HEAD) + 9;
    pen.font = `700 10px ${FONT}`;
    pen.textAlign = 'center';
    pen.textBaseline = 'middle';
    pen.fillStyle = '#fff';
    pen.fillText(span.term > 99 ? '…' : String(span.term), x, y);
  }
  if (yOf(span.from) > HEAD && bottom - top > 14) label(x + LANE + 5, top + 8, isLeader ? `leader of term ${span.term}` : `candidate in term ${span.term}`, colour);
}
function drawPause(process, x, span) {
  const [top, bottom] = clampSpan(span);
  pen.fillStyle = look.paper;
  pen.globalAlpha = 0.6;
  pen.fillRect(x - LANE - 3, top, 2 * LANE + 6, bottom - top);
  pen.globalAlpha = 1;
  hatch(x - LANE - 3, top, 2 * LANE + 6, bottom - top, look.pause, 7, 1.5);
  pen.strokeStyle = look.pause;
  pen.lineWidth = 1.5;
  pen.strokeRect(x - LANE - 3, top, 2 * LANE + 6, bottom - top);
  hits.push({
    x: x - LANE - 3, y: top, w: 2 * LANE + 6, h: bottom - top, what: 'moment', index: span.moment.number,
    tip: `${process.name} is paused for ${formatSpan(span.to - span.from)}\nArriving datagrams wait in its sockets.`,
  });
  if (bottom - top > 14) label(x + LANE + 7, Math.max(top, HEAD) + 9, 'paused', look.soft);
  drawn.pauses.push({ process: process.name, from: span.from, to: span.to });
}
function drawDisk(process, x, moment) {
  const y = yOf(moment.at);
  const colour = moment.kind === 'disk' ? look.bad : look.soft;
  pen.fillStyle = look.paper;
  pen.strokeStyle = colour;
  pen.lineWidth = 2;
  pen.beginPath();
  pen.arc(x, y, 5, 0, 2 * Math.PI);
  pen.fill();
  pen.stroke();
  label(x + LANE + 6, y, moment.headline.replace(` of ${process.name}`, ''), colour);
  hits.push({ x: x - 7, y: y - 7, w: 14, h: 14, what: 'moment', index: moment.number, tip: moment.text });
  drawn.disks += 1;
}
function drawCrash(process, x, span) {
  const [top, bottom] = clampSpan(span);
  pen.fillStyle = look.paper;
  pen.fillRect(x - 2, top, 4, bottom - top);
  pen.fillStyle = look.crash;
  pen.fillRect(x - LANE, top, 2 * LANE, bottom - top);
  const y = yOf(span.from);
  if (y > HEAD - 12) {
    pen.strokeStyle = look.bad;
    pen.lineWidth = 3.5;
    pen.lineCap = 'round';
    pen.beginPath();
    pen.moveTo(x - 8, y - 8); pen.lineTo(x + 8, y + 8);
    pen.moveTo(x + 8, y - 8); pen.lineTo(x - 8, y + 8);
    pen.stroke();
    pen.lineCap = 'butt';
  }
  const word = span.why === 'killed' ? 'killed' : 'stopped';
  if (bottom - top > 14) label(x + LANE + 6, Math.max(y, HEAD + 8), y > HEAD ? word : `${word} earlier`, look.bad, true);
  hits.push({
    x: x - LANE - 2, y: top - 8, w: 2 * LANE + 4, h: bottom - top + 8, what: 'moment', index: span.moment.number,
    tip: `${process.name} ${span.why === 'killed' ? 'is killed' : 'stops'} at ${formatTime(span.from)}`,
  });
  drawn.crashes.push({ process: process.name, why: span.why, from: span.from, to: span.to });
}
function hatch(x, y, w, h, colour, gap, thickness) {
  pen.save();
  pen.beginPath();
  pen.rect(x, y, w, h);
  pen.clip();
  pen.strokeStyle = colour;
  pen.lineWidth = thickness;
  pen.beginPath();
  const first = Math.max(y, HEAD - 30);
  const last = Math.min(y + h, height + 30);
  for (let at = first - w - ((first - w - y) % gap); at < last + w; at += gap) {
    pen.moveTo(x, at + w);
    pen.lineTo(x + w, at);
  }
  pen.stroke();
  pen.restore();
}
function label(x, y, text, colour, strong = false) {
  pen.font = `${strong ? 700 : 500} 11px ${FONT}`;
  pen.textAlign = 'left';
  pen.textBaseline = 'middle';
  pen.lineWidth = 4;
  pen.lineJoin = 'round';
  pen.strokeStyle = look.paper;
  pen.strokeText(text, x, y);
  pen.fillStyle = colour;
  pen.fillText(text, x, y);
  for (let along = 4; along < pen.measureText(text).width; along += 10) taken.push([x + along, y + 5]);
}

function drawOperations() {
  for (const process of processes) {
    const column = columns[process.index];
    if (!column) continue;
    for (const operation of process.operations) {
      const end = operation.end === null ? END : operation.end;
      if (!inView(operation.call, end)) continue;
      if (wanted.text && !operationFits(operation)) continue;
      const [top, bottom] = clampSpan({ from: operation.call, to: end });
      const x = column.x - view.scroll + 7 + operation.lane * (operationWidth + 2);
      const h = Math.max(3, bottom - top);
      pen.fillStyle = outcomeColour(operation.outcome);
      round(x, top, operationWidth, h, 3);
      pen.fill();
      if (operation.end === null) hatch(x, top, operationWidth, h, look.life, 6, 1);
      pen.strokeStyle = isSelected('operation', operation.number) ? look.accent : look.life;
      pen.lineWidth = isSelected('operation', operation.number) ? 2 : 1;
      round(x + 0.5, top + 0.5, operationWidth - 1, h - 1, 3);
      pen.stroke();
      hits.push({
        x, y: top, w: operationWidth, h, what: 'operation', index: operation.number,
        tip: `${process.name}: ${operation.asks}\n${operation.end === null ? 'pending' : `${operation.says} after ${formatSpan(end - operation.call)}`}`,
      });
      drawn.operations.push({ process: process.name, outcome: operation.outcome, from: operation.call, to: operation.end });
      const low = Math.max(top, HEAD);
      const room = operationWidth < 11 ? 0 : Math.min(bottom, height) - low;
      const text = operation.end === null ? operation.asks : `${operation.asks} → ${operation.says}`;
      if (room > 46) {
        pen.save();
        pen.beginPath();
        pen.rect(x, low, operationWidth, room);
        pen.clip();
        pen.translate(x + operationWidth / 2 + 0.5, low + 6);
        pen.rotate(Math.PI / 2);
        pen.font = `10.5px ${FONT}`;
        pen.textAlign = 'left';
        pen.textBaseline = 'middle';
        pen.fillStyle = look.ink;
        pen.fillText(text, 0, 0);
        pen.restore();
      } else if (operation.lane === process.lanes - 1 && h > 10 && operationWidth > 11) {
        label(x + operationWidth + 4, low + Math.min(room, h) / 2, text.length > 24 ? `${text.slice(0, 23)}…` : text, look.soft);
      }
    }
  }
}
const operationFits = (operation) => plain(`${operation.asks} ${operation.says} ${operation.key} · ${run.processes[operation.process]}`).includes(plain(wanted.text).trim());
function round(x, y, w, h, r) {
  pen.beginPath();
  pen.roundRect(x, y, w, h, Math.min(r, h / 2));
}
