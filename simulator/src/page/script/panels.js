// Fills the status line, the details, the lists and the filter controls.

// ---------------------------------------------------------------- status line, details and lists

function reportDrawn() {
  byId('drawn').textContent = JSON.stringify(drawn);
  const missed = Object.values(drawn.crosses).reduce((sum, count) => sum + count, 0);
  byId('status').textContent = `${grouped(drawn.datagrams)} datagrams in view (${grouped(missed)} not delivered), `
    + `${grouped(shownCount)} match the filters, ${grouped(COUNT)} recorded; ${formatSpan(Math.round(view.to - view.from))} of ${formatSpan(END)}`;
  canvas.setAttribute('aria-label', `Space-time diagram, ${formatTime(view.from)} to ${formatTime(view.to)}: ${byId('status').textContent}`);
  const digits = digitsFor(view.to - view.from);
  for (const [id, time] of [['time-from', view.from], ['time-to', view.to]]) {
    if (document.activeElement !== byId(id)) byId(id).value = formatTime(time, digits);
  }
  updateListsSoon();
}
let pendingUpdate = 0;
function updateListsSoon() {
  clearTimeout(pendingUpdate);
  pendingUpdate = setTimeout(() => { writeAddress(); if (!byId('log').hidden) fillLog(); markMoments(); }, 120);
}

// Returns the other datagrams of the same multicast, and copies that the network made.
function relatives(index) {
  const list = [];
  const same = (i) => D.sent[i] === D.sent[index] && D.from[i] === D.from[index];
  const related = (i) => i !== index && ((D.group[index] && D.group[i] && D.text[i] === D.text[index] && D.kind[i] === D.kind[index])
    || (D.copyOf[i] || D.id[i]) === (D.copyOf[index] || D.id[index]));
  for (let i = index; i >= 0 && same(i); i -= 1) if (related(i)) list.unshift(i);
  for (let i = index + 1; i < COUNT && same(i); i += 1) if (related(i)) list.push(i);
  return list;
}
function element(name, attributes = {}, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith('on')) made.addEventListener(key.slice(2), value); else if (value !== null) made.setAttribute(key, value);
  }
  made.append(...children.filter((child) => child !== null));
  return made;
}
const swatch = (colour) => element('span', { class: 'swatch', style: `background:${colour}` });
const definition = (pairs) => element('dl', {}, ...pairs.filter(Boolean).flatMap(([term, text]) => [element('dt', {}, term), element('dd', {}, text)]));
const kindName = (kind) => run.kinds[kind].replaceAll('_', ' ');

const isSelected = (what, index) => selected !== null && selected.what === what && selected.index === index;
function select(what, index, reveal = false) {
  selected = what === null ? null : { what, index };
  if (selected && reveal) revealSelected();
  fillDetails();
  redraw();
}
function revealSelected() {
  const { what, index } = selected;
  const [from, to] = what === 'datagram' ? [D.sent[index], ends[index]]
    : what === 'operation' ? [run.operations[index].call, run.operations[index].end ?? run.operations[index].call]
      : [run.moments[index].at, run.moments[index].at];
  if (from >= view.from && Math.min(to, from) <= view.to) return;
  lookAt((from + to) / 2, Math.max(view.to - view.from, (to - from) * 2), 0.5);
}
function closeButton() {
  return element('button', { type: 'button', 'aria-label': 'Close', title: 'Close (Esc)', onclick: () => select(null) }, '×');
}
function fillDetails() {
  const box = byId('details');
  box.replaceChildren();
  if (!selected) return;
  const { what, index } = selected;
  if (what === 'datagram') {
    const fate = run.fates[D.fate[index]];
    const others = relatives(index);
    box.append(
      element('h3', {}, swatch(kindColour(D.kind[index])), `${kindName(D.kind[index])} `, `${run.processes[D.from[index]]} → ${run.processes[D.to[index]]}`, closeButton()),
      element('p', { class: 'says' }, run.texts[D.text[index]]),
      definition([
        ['datagram', `#${D.id[index]}, ${D.len[index]} B${D.group[index] ? ', multicast' : ''}`],
        ['sent', formatTime(D.sent[index])],
        [fate, D.at[index] < 0 ? 'at the end of the recording' : `${formatTime(D.at[index])}${D.at[index] > D.sent[index] ? `, after ${formatSpan(D.at[index] - D.sent[index])}` : ''}`],
        D.copyOf[index] ? ['copy', `made by the network from #${D.copyOf[index]}`] : null,
        D.corrupted[index] ? ['corrupted', 'one bit was flipped in transit'] : null,
      ]),
    );
    if (others.length) {
      box.append(element('div', { class: 'links' }, ...others.map((other) => element('button', {
        type: 'button', onclick: () => select('datagram', other, true),
      }, `${D.copyOf[other] ? 'copy ' : ''}→ ${run.processes[D.to[other]]}${D.fate[other] === DELIVERED ? '' : ` (${run.fates[D.fate[other]]})`}`))));
    }
  } else if (what === 'operation') {
    const operation = run.operations[index];
    box.append(
      element('h3', {}, swatch(outcomeColour(operation.outcome)), `${run.processes[operation.process]}: ${operation.asks}`, closeButton()),
      element('p', { class: 'says' }, operation.end === null ? 'pending at the end of the recording' : operation.says),
      definition([
        ['operation', `${operation.ticket}, ${operation.kind}`],
        ['outcome', operation.outcome],
        ['invoked', formatTime(operation.call)],
        operation.end === null ? null : ['completed', `${formatTime(operation.end)}, after ${formatSpan(operation.end - operation.call)}`],
        operation.index === null ? null : ['log entry', String(operation.index)],
        operation.attempts === null ? null : ['sent', operation.attempts === 1 ? 'once' : `${operation.attempts} times`],
        operation.key === '' ? null : ['id', operation.key],
      ]),
    );
    if (operation.key !== '') {
      box.append(element('div', { class: 'links' }, element('button', {
        type: 'button', onclick: () => { byId('text').value = wanted.text = `${operation.key} ·`; filtersChanged(); },
      }, 'Show only its datagrams')));
    }
  } else {
    const moment = run.moments[index];
    box.append(
      element('h3', {}, momentMark(moment), moment.kind === 'violation' ? 'Failure' : moment.headline, closeButton()),
      element('p', { class: 'says' }, moment.kind === 'violation' ? moment.headline : moment.detail || moment.text),
      definition([['at', formatTime(moment.at)], moment.process === null ? null : ['process', run.processes[moment.process]]]),
    );
  }
}

const MARKS = { killed: '×', stopped: '×', paused: '‖', resumed: '▸', started: '•', disk: '◍', 'disk works': '◍', network: '≀', violation: '!' };
function momentMark(moment) {
  if (moment.kind === 'role') {
    const square = swatch(moment.role === 'follower' ? look.life : termColour(moment.term));
    if (moment.role === 'candidate') square.style.background = `repeating-linear-gradient(135deg, ${termColour(moment.term)} 0 2px, transparent 2px 4px)`;
    return square;
  }
  const colour = { killed: look.bad, stopped: look.bad, violation: look.bad, network: look.doubt, disk: look.bad }[moment.kind] || look.soft;
  return element('span', { class: 'mark', style: `color:${colour}` }, MARKS[moment.kind] || '•');
}
// Shows text in brackets at the end of a headline in a smaller font.
function headline(moment) {
  const [, text, aside] = /^(.*?)(?: \((.*)\))?$/s.exec(moment.headline);
  return element('span', { class: 'text' }, clip(text, 160), aside ? element('small', {}, aside) : null);
}
function fillMoments() {
  const rows = run.moments.filter((moment) => !(moment.kind === 'role' && moment.role === 'follower')).map((moment) => element('button', {
    type: 'button', class: `row ${moment.kind === 'violation' ? 'bad' : ''}`, 'data-moment': moment.number,
    onclick: () => { lookAt(moment.at, view.to - view.from, 0.5); select('moment', moment.number); },
  }, element('time', {}, formatTime(moment.at, 3)), momentMark(moment), headline(moment)));
  if (!rows.length) rows.push(element('p', { class: 'more' }, 'There are no events besides datagrams.'));
  byId('moments').replaceChildren(...rows);
}
function markMoments() {
  for (const row of byId('moments').querySelectorAll('[data-moment]')) {
    const at = run.moments[Number(row.dataset.moment)].at;
    row.setAttribute('aria-current', at >= view.from && at <= view.to);
  }
}
const LOG_MAX = 300;
function fillLog() {
  const list = [];
  eachInView((i) => list.push({ at: D.sent[i], what: 'datagram', index: i }));
  const total = list.length;
  for (const moment of run.moments) if (moment.at >= view.from && moment.at <= view.to) list.push({ at: moment.at, what: 'moment', index: moment.number });
  list.sort((a, b) => a.at - b.at);
  const rows = list.slice(0, LOG_MAX).map(({ at, what, index }) => {
    const open = () => select(what, index);
    if (what === 'moment') {
      const moment = run.moments[index];
      return element('button', { type: 'button', class: `row ${moment.kind === 'violation' ? 'bad' : ''}`, onclick: open },
        element('time', {}, formatTime(at)), momentMark(moment), headline(moment));
    }
    const fate = D.fate[index] === DELIVERED ? '' : ` (${run.fates[D.fate[index]]})`;
    return element('button', { type: 'button', class: 'row', 'aria-current': isSelected(what, index), onclick: open },
      element('time', {}, formatTime(at)), swatch(kindColour(D.kind[index])),
      element('span', { class: 'text' }, `${run.processes[D.from[index]]} → ${run.processes[D.to[index]]} ${kindName(D.kind[index])}${fate}`,
        element('small', {}, run.texts[D.text[index]])));
  });
  if (list.length > LOG_MAX) rows.push(element('p', { class: 'more' }, `and ${grouped(list.length - LOG_MAX)} more; zoom in to see them`));
  if (!total && !rows.length) rows.push(element('p', { class: 'more' }, 'No datagram or event in view matches the filters.'));
  byId('log').replaceChildren(...rows);
}
function fillRun() {
  byId('run').replaceChildren(
    definition([['seed', run.seed], ['verdict', run.verdict.text], ['virtual time', formatSpan(END)], ['recorded', `${grouped(COUNT)} datagrams, ${grouped(run.operations.length)} operations`]]),
    element('h2', {}, 'Replay command'), element('pre', {}, run.command), element('h2', {}, 'Options generated from the seed'), element('pre', {}, run.draw.join('\n')),
  );
}
const TABS = ['moments', 'log', 'run'];
function openTab(name) {
  for (const tab of TABS) {
    byId(tab).hidden = tab !== name;
    byId(`tab-${tab}`).setAttribute('aria-selected', tab === name);
  }
  if (name === 'log') fillLog();
}

// ---------------------------------------------------------------- filter controls

function checkbox(list, index, name, count, colour, changed) {
  const input = element('input', { type: 'checkbox', onchange: () => { list[index] = input.checked; changed(); } });
  input.checked = list[index];
  return element('label', { class: `check ${count ? '' : 'none'}`, title: 'Double-click to show only this', ondblclick: (event) => {
    event.preventDefault();
    list.forEach((_, at) => { list[at] = at === index; });
    changed();
    fillFilters();
  } }, input, colour, element('span', { class: 'label' }, name), element('span', { class: 'count' }, grouped(count)));
}
function lineSwatch(colour) {
  return element('span', { class: 'swatch', style: `background:linear-gradient(${colour},${colour}) center/100% 3px no-repeat` });
}
function fateSwatch(fate) {
  const box = element('canvas', { width: 32, height: 24, style: 'width:16px;height:12px' });
  const to = box.getContext('2d');
  to.scale(2, 2);
  if (fate === 'delivered') {
    to.strokeStyle = to.fillStyle = look.soft;
    to.beginPath(); to.moveTo(0, 6); to.lineTo(10, 6); to.stroke();
    to.beginPath(); to.moveTo(15, 6); to.lineTo(8, 2.5); to.lineTo(8, 9.5); to.fill();
  } else if (fate === 'in flight') {
    to.strokeStyle = look.soft;
    to.setLineDash([2, 2]);
    to.beginPath(); to.moveTo(0, 6); to.lineTo(16, 6); to.stroke();
  } else {
    mark(fate, 8, 6, 3.5, 0, 6, to);
  }
  return box;
}
function fillFilters() {
  const counts = run.kinds.map(() => 0);
  const fateCounts = run.fates.map(() => 0);
  for (let i = 0; i < COUNT; i += 1) {
    if (D.from[i] === D.to[i] && !wanted.self) continue;
    counts[D.kind[i]] += 1;
    fateCounts[D.fate[i]] += 1;
  }
  const known = new Set(FAMILIES.flatMap(([, names]) => names));
  const families = [...FAMILIES, ['Other', run.kinds.filter((name) => !known.has(name))]];
  const parts = [];
  for (const [family, names] of families) {
    const there = names.filter((name) => run.kinds.includes(name));
    if (!there.length) continue;
    parts.push(element('div', { class: 'family' }, family));
    for (const name of there) {
      const kind = run.kinds.indexOf(name);
      parts.push(checkbox(wanted.kinds, kind, kindName(kind), counts[kind], lineSwatch(kindColour(kind)), filtersChanged));
    }
  }
  byId('kinds').replaceChildren(...parts);
  const itself = element('input', { type: 'checkbox', onchange: () => { wanted.self = itself.checked; fillFilters(); filtersChanged(); } });
  itself.checked = wanted.self;
  byId('fates').replaceChildren(
    ...run.fates.map((name, fate) => checkbox(wanted.fates, fate, name, fateCounts[fate], fateSwatch(name), filtersChanged)),
    element('label', { class: 'check', title: 'The sender of a multicast also receives it' }, itself, element('span', { class: 'label' }, 'to the sender itself')),
  );
  for (const [id, key, any] of [['from', 'from', 'any sender'], ['to', 'to', 'any receiver']]) {
    byId(id).replaceChildren(element('option', { value: -1 }, any), ...run.processes.map((name, index) => element('option', { value: index }, name)));
    byId(id).value = wanted[key];
  }
  byId('processes').replaceChildren(...processes.map((process) => element('button', {
    type: 'button', 'aria-pressed': wanted.processes[process.index], title: headTip(process),
    onclick: () => { wanted.processes[process.index] = !wanted.processes[process.index]; fillFilters(); filtersChanged(); },
  }, process.name)));
  byId('text').value = wanted.text;
}
function filtersChanged() {
  applyFilters();
  redraw();
}
