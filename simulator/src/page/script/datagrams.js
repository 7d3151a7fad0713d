// Draws the datagrams, the selection and the map of the whole run.

// Calls `visit(index)` for every datagram in view that matches the filters, in send order.
function eachInView(visit) {
  for (let i = firstAtLeast(endsUpTo, view.from); i < COUNT && D.sent[i] <= view.to; i += 1) {
    if (shown[i] && ends[i] >= view.from) visit(i);
  }
}

const LABELS_MAX = 70;
const HEADS_MAX = 2500;
const PATH_MAX = 256;
function drawDatagrams() {
  const visible = [];
  eachInView((i) => visible.push(i));
  const few = visible.length <= HEADS_MAX;
  const grain = visible.length > 6000 ? 2 : 1;
  const lines = new Map(); // Keyed by colour and dash.
  const seen = new Set();
  const marks = [];
  drawnLines = [];
  const right = width - MAP;
  const faint = visible.length > 4000 ? 0.25 : visible.length > 1200 ? 0.4 : visible.length > 300 ? 0.65 : 0.9;
  for (const i of visible) {
    drawn.datagrams += 1;
    const kind = run.kinds[D.kind[i]];
    drawn.kinds[kind] = (drawn.kinds[kind] || 0) + 1;
    const fate = run.fates[D.fate[i]];
    const arrives = fate === 'delivered' || fate === 'no receiver' || fate === 'overflowed';
    if (fate === 'delivered') drawn.arrows += 1; else drawn.crosses[fate] = (drawn.crosses[fate] || 0) + 1;
    const [a, b] = [D.from[i], D.to[i]];
    const y1 = yOf(D.sent[i]);
    let [x1, x2, y2] = [0, 0, 0];
    if (a === b) {
      x1 = x2 = columns[a].x - view.scroll - LANE;
      y2 = yOf(ends[i]);
    } else {
      x1 = edge(a, b);
      x2 = edge(b, a);
      y2 = yOf(ends[i]);
      if (!arrives) {
        const share = fate === 'in flight' ? 0.22 : 0.6;
        x2 = x1 + (x2 - x1) * share;
        y2 = y1 + (yOf(D.sent[i] + usualDelay) - y1) * share;
      }
    }
    if (Math.max(x1, x2) < 0 || Math.min(x1, x2) > right) continue;
    if (!few) {
      // Lines that cover the same pixels are drawn once.
      const key = ((a * processes.length + b) * run.kinds.length + D.kind[i]) * run.fates.length + D.fate[i];
      const row = (y) => Math.min(4095, Math.max(0, Math.round(y / grain)));
      const place = (key * 4096 + row(y1)) * 4096 + row(y2);
      if (seen.has(place)) continue;
      seen.add(place);
    }
    drawnLines.push([i, x1, y1, x2, y2]);
    const dash = fate === 'in flight' ? 'flight' : D.copyOf[i] ? 'copy' : '';
    const style = `${kindColour(D.kind[i])}|${dash}`;
    if (!lines.has(style)) lines.set(style, []);
    const parts = lines.get(style);
    // The time to draw a path grows faster than its length.
    if (!parts.length || parts[parts.length - 1].count === PATH_MAX) parts.push({ path: new Path2D(), heads: new Path2D(), count: 0 });
    const part = parts[parts.length - 1];
    part.count += 1;
    const { path, heads } = part;
    path.moveTo(x1, y1);
    if (a === b) path.bezierCurveTo(x1 - 22, y1, x1 - 22, y2, x2, y2); else path.lineTo(x2, y2);
    if (few && arrives) arrowHead(heads, a === b ? x2 - 10 : x1, a === b ? y2 : y1, x2, y2);
    if (fate !== 'delivered' && fate !== 'in flight') marks.push([fate, x2, y2, x1, y1]);
    if (D.corrupted[i]) marks.push(['corrupted', (x1 + x2) / 2, (y1 + y2) / 2, x1, y1]);
  }
  pen.lineWidth = few && visible.length < 400 ? 1.4 : 1;
  pen.globalAlpha = faint;
  for (const [style, parts] of lines) {
    const [colour, dash] = style.split('|');
    pen.setLineDash(dash === 'copy' ? [5, 3] : dash === 'flight' ? [2, 3] : []);
    pen.strokeStyle = pen.fillStyle = colour;
    for (const { path } of parts) pen.stroke(path);
    pen.setLineDash([]);
    if (few) for (const { heads } of parts) pen.fill(heads);
  }
  pen.globalAlpha = 1;
  const size = visible.length > 1500 ? 2.5 : visible.length > 300 ? 3.5 : 5;
  for (const [fate, x, y, fromX, fromY] of marks) mark(fate, x, y, size, fromX, fromY);
}
function arrowHead(path, x1, y1, x2, y2) {
  const length = Math.hypot(x2 - x1, y2 - y1) || 1;
  const [dx, dy] = [(x2 - x1) / length, (y2 - y1) / length];
  path.moveTo(x2, y2);
  path.lineTo(x2 - dx * 8 - dy * 3.2, y2 - dy * 8 + dx * 3.2);
  path.lineTo(x2 - dx * 8 + dy * 3.2, y2 - dy * 8 - dx * 3.2);
  path.closePath();
}
// Draws the symbol of a datagram that was lost or damaged. The symbols differ in shape, and not
// only in colour.
function mark(fate, x, y, size, fromX, fromY, to = pen) {
  to.lineWidth = size > 4 ? 2 : 1.5;
  to.strokeStyle = fate === 'lost' ? look.bad : fate === 'corrupted' ? look.doubt : look.cut;
  to.beginPath();
  if (fate === 'lost') {
    to.moveTo(x - size, y - size); to.lineTo(x + size, y + size);
    to.moveTo(x + size, y - size); to.lineTo(x - size, y + size);
  } else if (fate === 'cut off') {
    const length = Math.hypot(x - fromX, y - fromY) || 1;
    const [dx, dy] = [(x - fromX) / length, (y - fromY) / length];
    to.moveTo(x - dy * size * 1.5, y + dx * size * 1.5);
    to.lineTo(x + dy * size * 1.5, y - dx * size * 1.5);
  } else if (fate === 'corrupted') {
    to.moveTo(x - size, y + size * 0.7); to.lineTo(x - size / 3, y - size * 0.7);
    to.lineTo(x + size / 3, y + size * 0.7); to.lineTo(x + size, y - size * 0.7);
  } else if (fate === 'overflowed') {
    to.rect(x - size, y - size, 2 * size, 2 * size);
  } else {
    to.arc(x, y, size, 0, 2 * Math.PI);
  }
  to.stroke();
}
// Draws names along the lines where they fit.
function labelLines() {
  pen.font = `10.5px ${FONT}`;
  pen.textAlign = 'center';
  pen.textBaseline = 'bottom';
  for (const [i, x1, y1, x2, y2] of drawnLines) {
    const length = Math.hypot(x2 - x1, y2 - y1);
    const name = run.kinds[D.kind[i]].replaceAll('_', ' ');
    const long = `${name} · ${run.texts[D.text[i]].split(' · ')[0]}`;
    let text = pen.measureText(long).width < length - 30 ? long : name;
    if (pen.measureText(text).width > length - 16) continue;
    const [x, y] = [x1 + (x2 - x1) * 0.5, y1 + (y2 - y1) * 0.5];
    const reach = pen.measureText(text).width / 2;
    const slope = (y2 - y1) / (x2 - x1 || 1);
    // A sloping label is approximated by boxes along its text. Its bounding box would exclude
    // neighbours that do not overlap it.
    const spots = [];
    for (let along = -reach; along <= reach; along += 10) spots.push([x + along, y + along * slope]);
    if (spots.some(([sx, sy]) => taken.some(([tx, ty]) => Math.abs(tx - sx) < 10 && Math.abs(ty - sy) < 11))) continue;
    taken.push(...spots);
    let angle = Math.atan2(y2 - y1, x2 - x1);
    if (angle > Math.PI / 2) angle -= Math.PI;
    if (angle < -Math.PI / 2) angle += Math.PI;
    pen.save();
    pen.translate(x, y);
    pen.rotate(angle);
    pen.lineWidth = 3;
    pen.lineJoin = 'round';
    pen.strokeStyle = look.paper;
    pen.strokeText(text, 0, -2);
    pen.fillStyle = kindColour(D.kind[i]);
    pen.fillText(text, 0, -2);
    pen.restore();
  }
}

// Returns the network changes and violations in view, which are drawn across all columns. When
// several are close together, only the last gets a label.
function jumpsInView() {
  const inside = jumps.filter((moment) => moment.at >= view.from && moment.at <= view.to);
  const isBad = (moment) => moment.kind === 'violation';
  const changes = inside.filter((moment) => !isBad(moment));
  drawn.network = changes.length;
  for (const moment of inside.filter(isBad)) drawn.violation = { at: moment.at, text: moment.text };
  const crowded = changes.length > 8;
  const list = inside.map((moment) => ({ moment, y: Math.round(yOf(moment.at)) + 0.5, bad: isBad(moment), short: crowded && !isBad(moment), labelled: isBad(moment) }));
  let next = Infinity;
  for (const jump of list.filter(({ bad }) => !bad).reverse()) {
    jump.labelled = !crowded && next - jump.y >= 16;
    if (jump.labelled || next === Infinity) next = jump.y;
  }
  return list;
}
function drawJumps(list) {
  for (const { moment, y, bad, short } of list) {
    pen.strokeStyle = bad ? look.bad : look.doubt;
    pen.lineWidth = bad ? 2 : 1;
    pen.setLineDash(bad ? [] : [6, 4]);
    pen.beginPath();
    pen.moveTo(AXIS - 8, y);
    pen.lineTo(short ? AXIS : width - MAP, y);
    pen.stroke();
    pen.setLineDash([]);
    hits.push({ x: AXIS - 8, y: y - 3, w: width - MAP - AXIS, h: 6, what: 'moment', index: moment.number, tip: clip(moment.text, 600) });
  }
}
function labelJumps(list) {
  const most = Math.floor((width - MAP - AXIS) / 6.4);
  for (const { moment, y, bad, labelled } of list) {
    if (!labelled) continue;
    const text = clip(moment.headline, most);
    // A violation is labelled below its line, because the events that led to it are above.
    label(AXIS, bad ? y + 11 : y - 8, text, bad ? look.bad : look.doubt, bad);
    hits.push({ x: AXIS - 8, y: bad ? y : y - 16, w: text.length * 6.2, h: 19, what: 'moment', index: moment.number, tip: clip(moment.text, 600) });
  }
}
const clip = (text, most) => (text.length > most ? `${text.slice(0, most - 1)}…` : text);

function drawSelection() {
  for (const [spot, strong] of [[hovered, false], [selected, true]]) {
    if (!spot || spot.what !== 'datagram') continue;
    const family = new Set(relatives(spot.index));
    for (const [i, x1, y1, x2, y2] of drawnLines) {
      if (i !== spot.index && !family.has(i)) continue;
      pen.strokeStyle = kindColour(D.kind[i]);
      pen.lineWidth = i === spot.index ? (strong ? 4 : 3) : 2;
      pen.globalAlpha = i === spot.index ? 1 : 0.6;
      pen.beginPath();
      pen.moveTo(x1, y1);
      if (D.from[i] === D.to[i]) pen.bezierCurveTo(x1 - 22, y1, x1 - 22, y2, x2, y2); else pen.lineTo(x2, y2);
      pen.stroke();
      if (i === spot.index && strong) {
        pen.fillStyle = look.accent;
        for (const [x, y] of [[x1, y1], [x2, y2]]) {
          pen.beginPath();
          pen.arc(x, y, 4, 0, 2 * Math.PI);
          pen.fill();
        }
      }
      pen.globalAlpha = 1;
    }
  }
}

// Draws the overview of the whole run at the right edge: number of datagrams over time, losses,
// leaders, violations, and the part in view.
const mapped = { key: '', picture: null };
function drawMap() {
  const x = width - MAP;
  const inner = height - HEAD;
  const key = `${inner}|${shownCount}|${dark.matches}|${JSON.stringify(wanted)}`;
  if (mapped.key !== key) {
    const bins = new Float64Array(Math.max(1, Math.floor(inner)));
    const losses = new Float64Array(bins.length);
    for (let i = 0; i < COUNT; i += 1) {
      if (!shown[i]) continue;
      const bin = Math.min(bins.length - 1, Math.floor((D.sent[i] / END) * bins.length));
      bins[bin] += 1;
      if (D.fate[i] !== DELIVERED && D.fate[i] !== IN_FLIGHT) losses[bin] += 1;
    }
    mapped.key = key;
    mapped.picture = { bins, losses, most: Math.sqrt(Math.max(1, bins.reduce((most, bin) => Math.max(most, bin), 0))) };
  }
  const { bins, losses, most } = mapped.picture;
  pen.fillStyle = look.desk;
  pen.fillRect(x, HEAD, MAP, inner);
  pen.fillStyle = look.line;
  pen.fillRect(x, HEAD, 1, inner);
  for (let at = 0; at < bins.length; at += 1) {
    if (!bins[at]) continue;
    const long = (Math.sqrt(bins[at]) / most) * (MAP - 12);
    pen.fillStyle = look.life;
    pen.fillRect(x + 6, HEAD + at, long, 1);
    if (losses[at]) {
      pen.fillStyle = look.bad;
      pen.fillRect(x + 6, HEAD + at, (long * losses[at]) / bins[at], 1);
    }
  }
  const place = (time) => HEAD + (time / END) * inner;
  for (const process of processes) {
    for (const span of process.roles) {
      if (span.role !== 'leader') continue;
      pen.fillStyle = termColour(span.term);
      pen.fillRect(x + 2, place(span.from), 3, Math.max(1, place(span.to) - place(span.from)));
    }
    for (const span of process.down) {
      pen.fillStyle = look.bad;
      pen.fillRect(x + MAP - 7, place(span.from) - 2, 5, 4);
    }
  }
  for (const moment of jumps) {
    if (moment.kind !== 'violation') continue;
    pen.fillStyle = look.bad;
    pen.fillRect(x, place(moment.at) - 1, MAP, 2);
  }
  const [top, bottom] = [place(Math.max(0, view.from)), place(Math.min(END, view.to))];
  pen.strokeStyle = look.accent;
  pen.lineWidth = 1.5;
  pen.strokeRect(x + 1, top - 1, MAP - 2, Math.max(5, bottom - top + 2));
  pen.globalAlpha = 0.12;
  pen.fillStyle = look.accent;
  pen.fillRect(x + 1, top - 1, MAP - 2, Math.max(5, bottom - top + 2));
  pen.globalAlpha = 1;
}
