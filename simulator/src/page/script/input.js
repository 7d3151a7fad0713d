// Handles the page URL, the mouse and the keyboard, and starts the page.

// ---------------------------------------------------------------- view and page URL

const SPAN_MIN = 200;
function setView(from, to) {
  const span = Math.min(Math.max(to - from, SPAN_MIN), END * 1.2);
  const middle = (from + to) / 2;
  const first = Math.max(-span * 0.5, Math.min(middle - span / 2, END - span * 0.5));
  view.from = first;
  view.to = first + span;
  redraw();
}
// Shows a range that the user entered. Returns false if it is not a valid range of the run.
function show(from, to) {
  const given = typeof from === 'number' && typeof to === 'number' && to > from && from < END;
  if (given) setView(from, Math.min(to, Math.max(END * 1.05, from + SPAN_MIN)));
  return given;
}
function lookAt(time, span, share) {
  setView(time - span * share, time + span * (1 - share));
}
function zoom(factor, time = (view.from + view.to) / 2) {
  if ((view.to - view.from) * factor > END * 1.1) setView(-END * 0.02, END * 1.03); else setView(time - (time - view.from) * factor, time + (view.to - time) * factor);
}
const pan = (share) => setView(view.from + (view.to - view.from) * share, view.to + (view.to - view.from) * share);

// Shows the failure, or the end of the run, with about 60 datagrams before it.
function goToFocus() {
  let [index, left] = [firstAtLeast(D.sent, focus + 1) - 1, 60];
  while (index > 0 && left > 0) {
    if (shown[index]) left -= 1;
    index -= 1;
  }
  const span = Math.max(focus - (COUNT ? D.sent[Math.max(index, 0)] : 0), usualDelay * 4, SPAN_MIN);
  lookAt(focus, span / 0.85, 0.85);
  const moment = run.violation ? run.violation.moment : null;
  if (moment !== null) select('moment', moment);
}

const names = (list, flags) => list.filter((_, index) => flags[index]).join(',');
let lastAddress = '';
function writeAddress() {
  const parts = [`t=${(view.from / 1e6).toFixed(6)}ms..${(view.to / 1e6).toFixed(6)}ms`];
  if (!wanted.kinds.every(Boolean)) parts.push(`kind=${names(run.kinds, wanted.kinds)}`);
  if (!wanted.fates.every(Boolean)) parts.push(`fate=${encodeURIComponent(names(run.fates, wanted.fates))}`);
  if (!wanted.processes.every(Boolean)) parts.push(`process=${names(run.processes, wanted.processes)}`);
  if (wanted.from >= 0) parts.push(`from=${run.processes[wanted.from]}`);
  if (wanted.to >= 0) parts.push(`to=${run.processes[wanted.to]}`);
  if (wanted.self) parts.push('self=1');
  if (wanted.text) parts.push(`text=${encodeURIComponent(wanted.text)}`);
  if (selected && selected.what === 'datagram') parts.push(`select=${D.id[selected.index]}`);
  lastAddress = `#${parts.join('&')}`;
  try { history.replaceState(null, '', lastAddress); } catch { /* Some browsers do not allow this for pages opened from disk. */ }
}
function readAddress() {
  const given = new Map(location.hash.slice(1).split('&').filter(Boolean).map((part) => {
    const [key, ...value] = part.split('=');
    let text = value.join('=');
    try { text = decodeURIComponent(text); } catch { /* Malformed escapes: use the text as it is. */ }
    return [key, text];
  }));
  const flags = (key, list) => {
    const chosen = given.has(key) ? new Set(given.get(key).split(',')) : null;
    return list.map((name) => chosen === null || chosen.has(name));
  };
  wanted.kinds = flags('kind', run.kinds);
  wanted.fates = flags('fate', run.fates);
  wanted.processes = flags('process', run.processes);
  wanted.from = run.processes.indexOf(given.get('from'));
  wanted.to = run.processes.indexOf(given.get('to'));
  wanted.self = given.get('self') === '1';
  wanted.text = given.get('text') || '';
  applyFilters();
  fillFilters();
  const [from, to] = (given.get('t') || '').split('..').map(parseTime);
  if (!show(from, to)) goToFocus();
  const index = given.has('select') ? D.id.indexOf(Number(given.get('select'))) : -1;
  if (index >= 0) select('datagram', index, true);
}

// ---------------------------------------------------------------- mouse and keyboard

function nearest(x, y) {
  if (y < HEAD || x > width - MAP) return hits.findLast((hit) => inside(hit, x, y)) || null;
  const bar = hits.findLast((hit) => inside(hit, x, y));
  if (bar) return bar;
  let [best, distance] = [null, 7];
  for (const [i, x1, y1, x2, y2] of drawnLines) {
    if (y < Math.min(y1, y2) - 7 || y > Math.max(y1, y2) + 7) continue;
    const [dx, dy] = [x2 - x1, y2 - y1];
    const along = Math.max(0, Math.min(1, ((x - x1) * dx + (y - y1) * dy) / (dx * dx + dy * dy || 1)));
    const far = Math.hypot(x - x1 - along * dx, y - y1 - along * dy);
    if (far < distance) [best, distance] = [i, far];
  }
  return best === null ? null : { what: 'datagram', index: best, tip: datagramTip(best) };
}
const inside = (hit, x, y) => x >= hit.x && x <= hit.x + hit.w && y >= hit.y && y <= hit.y + hit.h;
function datagramTip(i) {
  const fate = D.fate[i] === DELIVERED ? `after ${formatSpan(D.at[i] - D.sent[i])}` : run.fates[D.fate[i]];
  return `${run.processes[D.from[i]]} → ${run.processes[D.to[i]]}  ${kindName(D.kind[i])}, ${fate}\n${run.texts[D.text[i]]}`;
}
function showTip(spot, x, y) {
  const tip = byId('tip');
  tip.hidden = !spot || !spot.tip;
  if (tip.hidden) return;
  tip.textContent = spot.tip;
  const box = tip.getBoundingClientRect();
  tip.style.left = `${Math.max(4, Math.min(x + 14, width - box.width - 8))}px`;
  tip.style.top = `${y + 18 + box.height > height ? y - box.height - 10 : y + 18}px`;
}

let drag = null;
const place = (event) => { const box = canvas.getBoundingClientRect(); return [event.clientX - box.left, event.clientY - box.top]; };
canvas.addEventListener('pointerdown', (event) => {
  if (event.button !== 0) return;
  const [x, y] = place(event);
  drag = { x, y, from: view.from, to: view.to, scroll: view.scroll, moved: false, onMap: x > width - MAP && y > HEAD };
  if (drag.onMap) lookAt(((y - HEAD) / (height - HEAD)) * END, view.to - view.from, 0.5);
});
canvas.addEventListener('pointermove', (event) => {
  const [x, y] = place(event);
  if (drag && drag.onMap) {
    lookAt(((y - HEAD) / (height - HEAD)) * END, view.to - view.from, 0.5);
  } else if (drag) {
    if (!drag.moved && Math.hypot(x - drag.x, y - drag.y) <= 4) return;
    if (!drag.moved) canvas.setPointerCapture(event.pointerId);
    drag.moved = true;
    canvas.classList.add('grabbing');
    view.scroll = drag.scroll - (x - drag.x);
    const moved = ((y - drag.y) / (height - HEAD)) * (drag.to - drag.from);
    setView(drag.from - moved, drag.to - moved);
  } else {
    const spot = nearest(x, y);
    const before = hovered && hovered.index;
    hovered = spot && spot.what === 'datagram' ? spot : null;
    canvas.classList.toggle('pointing', Boolean(spot && spot.what !== 'process'));
    showTip(spot, x, y);
    if (before !== (hovered && hovered.index)) redraw();
  }
});
canvas.addEventListener('pointerup', (event) => {
  const [x, y] = place(event);
  const click = drag && !drag.moved && !drag.onMap;
  drag = null;
  canvas.classList.remove('grabbing');
  if (!click) return;
  const spot = nearest(x, y);
  if (!spot) select(null); else if (spot.what !== 'process') select(spot.what, spot.index);
});
canvas.addEventListener('pointerleave', () => { hovered = null; showTip(null); redraw(); });
canvas.addEventListener('dblclick', (event) => zoom(0.4, timeOf(place(event)[1])));
canvas.addEventListener('wheel', (event) => {
  event.preventDefault();
  const unit = event.deltaMode === 1 ? 20 : 1;
  if (event.shiftKey) {
    const moved = ((event.deltaY || event.deltaX) * unit / (height - HEAD)) * (view.to - view.from);
    setView(view.from + moved, view.to + moved);
  } else {
    if (event.deltaX) view.scroll += event.deltaX * unit;
    zoom(Math.exp(Math.max(-1, Math.min(1, event.deltaY * unit * 0.0018))), timeOf(place(event)[1]));
  }
  showTip(null);
}, { passive: false });

// Selects the next or previous datagram in view.
function step(direction) {
  const list = [];
  eachInView((i) => list.push(i));
  if (!list.length) return;
  const at = selected && selected.what === 'datagram' ? list.indexOf(selected.index) : -1;
  const next = at < 0 ? (direction > 0 ? 0 : list.length - 1) : at + direction;
  if (next >= 0 && next < list.length) select('datagram', list[next]); else pan(0.5 * direction);
}
const KEYS = [
  [['+', '='], '+', 'zoom in', () => zoom(0.6)],
  [['-'], '−', 'zoom out', () => zoom(1 / 0.6)],
  [['0'], '0', 'show the whole run', () => setView(0, END)],
  [['ArrowDown'], '↓', 'later', () => pan(0.15)],
  [['ArrowUp'], '↑', 'earlier', () => pan(-0.15)],
  [['PageDown', ' '], 'Page ↓', 'much later', () => pan(0.85)],
  [['PageUp'], 'Page ↑', 'much earlier', () => pan(-0.85)],
  [['ArrowRight'], '→', 'scroll to the right', () => { view.scroll += 60; redraw(); }],
  [['ArrowLeft'], '←', 'scroll to the left', () => { view.scroll -= 60; redraw(); }],
  [['Home'], 'Home', 'go to the beginning', () => setView(0, view.to - view.from)],
  [['End'], 'End', 'go to the end', () => lookAt(END, view.to - view.from, 0.95)],
  [['v'], 'v', 'go to the failure, or to the end', goToFocus],
  [['n', 'j'], 'n', 'next datagram', () => step(1)],
  [['p', 'k'], 'p', 'previous datagram', () => step(-1)],
  [['/'], '/', 'search', () => byId('text').focus()],
  [['Escape'], 'Esc', 'clear the selection', () => select(null)],
  [['?'], '?', 'show this help', () => byId('help').showModal()],
];
document.addEventListener('keydown', (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || byId('help').open) return;
  const inField = event.target.matches('input:not([type=checkbox]), select');
  if (inField && event.key === 'Escape') event.target.blur();
  if (inField || (event.target.matches('button, input') && [' ', 'Enter'].includes(event.key))) return;
  const scrolls = event.target.closest('aside') && /^(Arrow|Page|Home|End)/.test(event.key);
  const entry = scrolls ? null : KEYS.find(([keys]) => keys.includes(event.key));
  if (!entry) return;
  event.preventDefault();
  entry[3]();
});

function fillHelp() {
  byId('keys').replaceChildren(...KEYS.flatMap(([, key, text]) => [element('dt', {}, key), element('dd', {}, text)]),
    element('dt', {}, 'wheel'), element('dd', {}, 'zoom; with shift: move in time'),
    element('dt', {}, 'drag'), element('dd', {}, 'move the diagram'));
  const bar = (draws) => {
    const box = element('canvas', { width: 60, height: 32, style: 'width:30px;height:16px' });
    const to = box.getContext('2d');
    to.scale(2, 2);
    draws(to);
    return box;
  };
  const filled = (colour) => bar((to) => { to.fillStyle = colour; to.fillRect(7, 0, 16, 16); });
  const hatched = (colour) => bar((to) => {
    to.strokeStyle = colour;
    to.lineWidth = 2;
    to.strokeRect(7, 0, 16, 16);
    for (let at = -16; at < 30; at += 5) { to.beginPath(); to.moveTo(7 + at, 16); to.lineTo(23 + at, 0); to.save(); to.stroke(); to.restore(); }
    to.clearRect(0, 0, 6, 16); to.clearRect(24, 0, 6, 16);
  });
  const fate = (name) => bar((to) => { mark(name, 15, 8, 5, 0, 8, to); });
  const rows = [
    [filled(termColour(1)), 'leader; each term has its own colour'],
    [hatched(termColour(2)), 'candidate'],
    [hatched(look.pause), 'paused process; arriving datagrams wait in its sockets'],
    [bar((to) => { to.fillStyle = look.crash; to.fillRect(7, 0, 16, 16); mark('lost', 15, 8, 6, 0, 8, to); }), 'process that was killed, or that stopped by itself'],
    [fate('lost'), 'lost at random'],
    [fate('cut off'), 'cut off: dropped by a partition or a rule'],
    [fate('no receiver'), 'no receiver: no process is running at the address'],
    [fate('overflowed'), 'overflowed: a socket or a queue was full'],
    [fate('corrupted'), 'corrupted: one bit was flipped in transit'],
    [bar((to) => { to.strokeStyle = look.soft; to.setLineDash([5, 3]); to.lineWidth = 1.5; to.beginPath(); to.moveTo(0, 8); to.lineTo(30, 8); to.stroke(); }), 'copy made by the network'],
    [filled(outcomeColour('ok')), 'operation, from its invocation to its reply'],
    [filled(outcomeColour('unknown')), 'operation whose outcome the client does not know'],
    [filled(outcomeColour('other')), 'operation that was refused or failed'],
  ];
  byId('legend').replaceChildren(...rows.flatMap(([picture, text]) => [picture, element('span', {}, text)]));
}

// ---------------------------------------------------------------- start

function resize() {
  const box = byId('diagram').getBoundingClientRect();
  ratio = window.devicePixelRatio || 1;
  [width, height] = [Math.max(300, Math.floor(box.width)), Math.max(200, Math.floor(box.height))];
  canvas.width = Math.round(width * ratio);
  canvas.height = Math.round(height * ratio);
  draw();
}
function fillAll() {
  fillFilters();
  fillMoments();
  fillRun();
  fillHelp();
  fillDetails();
}
byId('title').textContent = run.title;
byId('what').textContent = run.what;
byId('what').title = run.verdict.text;
byId('verdict').textContent = run.verdict.name;
byId('verdict').classList.add(run.verdict.name);
byId('go-focus').textContent = run.violation ? 'Go to the failure' : 'Go to the end';
const gone = [[run.leftOut.datagrams, 'datagrams'], [run.leftOut.moments, 'events'], [run.leftOut.operations, 'operations']].filter(([count]) => count > 0);
byId('left-out').textContent = gone.length ? `Older records omitted: ${gone.map(([count, name]) => `${grouped(count)} ${name}`).join(', ')}` : '';
byId('go-focus').addEventListener('click', goToFocus);
byId('zoom-in').addEventListener('click', () => zoom(0.6));
byId('zoom-out').addEventListener('click', () => zoom(1 / 0.6));
byId('zoom-all').addEventListener('click', () => setView(0, END));
byId('help-open').addEventListener('click', () => byId('help').showModal());
byId('kinds-all').addEventListener('click', () => { wanted.kinds.fill(true); fillFilters(); filtersChanged(); });
byId('kinds-none').addEventListener('click', () => { wanted.kinds.fill(false); fillFilters(); filtersChanged(); });
byId('text').addEventListener('input', (event) => { wanted.text = event.target.value; filtersChanged(); });
for (const key of ['from', 'to']) byId(key).addEventListener('change', (event) => { wanted[key] = Number(event.target.value); filtersChanged(); });
for (const id of ['time-from', 'time-to']) {
  byId(id).addEventListener('change', () => {
    const [from, to] = [parseTime(byId('time-from').value), parseTime(byId('time-to').value)];
    show(from, to);
    byId(id).blur();
  });
}
for (const tab of TABS) byId(`tab-${tab}`).addEventListener('click', () => openTab(tab));
dark.addEventListener('change', () => { look = dark.matches ? PAPER.dark : PAPER.light; fillAll(); redraw(); });
window.addEventListener('hashchange', () => { if (location.hash !== lastAddress) readAddress(); });
new ResizeObserver(resize).observe(byId('diagram'));

resize();
readAddress();
fillAll();
openTab('moments');
draw();

// For scripts and tests: what is drawn, and the functions behind the keys and buttons.
window.hovercraft = {
  run, wanted, view, setView, zoom, select, goToFocus,
  get drawn() { draw(); return drawn; },
  filter(changes) { Object.assign(wanted, changes); applyFilters(); fillFilters(); draw(); return drawn; },
  // Returns the position of a process's bar on the canvas at a given time.
  placeOf(process, time) {
    draw();
    return { x: columns[run.processes.indexOf(process)].x - view.scroll - LANE + 2, y: yOf(time) };
  },
  // Returns the colour at that position as [red, green, blue].
  colourAt(process, time) {
    const { x, y } = this.placeOf(process, time);
    return Array.from(pen.getImageData(Math.round(x * ratio), Math.round(y * ratio), 1, 1).data.slice(0, 3));
  },
};
