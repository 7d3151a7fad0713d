// The recording, with its colours, times, processes and filters.

const run = JSON.parse(document.getElementById('recording').textContent);
const byId = (id) => document.getElementById(id);
const D = run.datagrams;
const COUNT = D.sent.length;
const END = Math.max(run.end, 1);
const DELIVERED = run.fates.indexOf('delivered');
const IN_FLIGHT = run.fates.indexOf('in flight');
const RAW = run.processes.indexOf('raw');

// ---------------------------------------------------------------- colours

// Colours of each kind, in the light and in the dark theme.
const KIND_COLOURS = {
  request: ['#2563eb', '#6ea8fe'], response: ['#05905f', '#3ddc97'], ack: ['#0891b2', '#3cc8e6'],
  drop: ['#c2410c', '#fb923c'], feedback: ['#64748b', '#94a3b8'],
  append: ['#7c3aed', '#a98bff'], append_ack: ['#ab8fe0', '#7f68bd'], heartbeat: ['#a3adbd', '#5d6a80'],
  commit_notice: ['#0d9488', '#2dd4bf'],
  vote: ['#d97706', '#fbbf24'], vote_reply: ['#c9a227', '#c4aa55'], timeout_now: ['#b45309', '#f59e0b'],
  deaf: ['#b45309', '#f59e0b'], refused: ['#dc2626', '#f87171'],
  fetch: ['#db2777', '#f472b6'], bodies: ['#9d174d', '#ec4899'], forward_ids: ['#e07aa8', '#f0a6cb'],
  fragment: ['#8b93a3', '#7b8496'], garbage: ['#525252', '#d4d4d4'],
};
const FAMILIES = [
  ['Clients', ['request', 'response', 'ack', 'drop', 'feedback']],
  ['Replication', ['append', 'append_ack', 'heartbeat', 'commit_notice']],
  ['Elections', ['vote', 'vote_reply', 'timeout_now', 'deaf', 'refused']],
  ['Missing bodies', ['fetch', 'bodies', 'forward_ids']],
];
const OUTCOME_COLOURS = {
  ok: ['#cfeedd', '#174a35'], open: ['#e4e7ed', '#2c3342'], unknown: ['#fbe6b8', '#57430f'],
  other: ['#fbd5c8', '#5a2a1a'],
};
const PAPER = {
  light: {
    paper: '#ffffff', desk: '#f5f6f8', line: '#e4e7ed', life: '#b4bcca', ink: '#1b2130', soft: '#667085', accent: '#3056d3',
    bad: '#d11f3d', cut: '#c2410c', doubt: '#a06a00', pause: '#8792a6', crash: '#f9d3d9', term: [62, 45],
  },
  dark: {
    paper: '#12151d', desk: '#191d27', line: '#232836', life: '#4a5468', ink: '#e5e8ef', soft: '#939cb0', accent: '#8ba5ff',
    bad: '#ff6b81', cut: '#fb923c', doubt: '#f0c05a', pause: '#77829a', crash: '#4a1d27', term: [55, 48],
  },
};
const dark = window.matchMedia('(prefers-color-scheme: dark)');
let look = dark.matches ? PAPER.dark : PAPER.light;
const shade = () => (dark.matches ? 1 : 0);
const kindColour = (kind) => (KIND_COLOURS[run.kinds[kind]] || ['#64748b', '#94a3b8'])[shade()];
const outcomeColour = (name) => (OUTCOME_COLOURS[name] || OUTCOME_COLOURS.other)[shade()];
// Consecutive terms get colours that are far apart on the colour wheel.
const termColour = (term) => `hsl(${(term * 137.508 + 75) % 360} ${look.term[0]}% ${look.term[1]}%)`;
const FONT = 'system-ui, -apple-system, "Segoe UI", Roboto, "Helvetica Neue", "Noto Sans", sans-serif';

// ---------------------------------------------------------------- time

function digitsFor(span) {
  return Math.max(0, Math.min(6, Math.ceil(8 - Math.log10(Math.max(span, 1)))));
}
const formatTime = (ns, digits = 6) => `${(ns / 1e6).toFixed(digits)} ms`;
function formatSpan(ns) {
  if (ns < 1e3) return `${ns} ns`;
  if (ns < 1e6) return `${+(ns / 1e3).toFixed(2)} µs`;
  if (ns < 1e9) return `${+(ns / 1e6).toFixed(3)} ms`;
  return `${+(ns / 1e9).toFixed(3)} s`;
}
function parseTime(text) {
  const found = /^\s*([0-9]*\.?[0-9]+)\s*(ns|us|µs|ms|s)?\s*$/.exec(text);
  if (!found) return null;
  return Number(found[1]) * { ns: 1, us: 1e3, 'µs': 1e3, ms: 1e6, s: 1e9 }[found[2] || 'ms'];
}

// ---------------------------------------------------------------- processes

const processes = run.processes.map((name, index) => ({
  name, index, isNode: index < run.nodes, roles: [], disk: [], down: [], paused: [], operations: [], lanes: 1,
}));
const jumps = []; // Events drawn across all columns: network changes and violations.
{
  const open = processes.map(() => ({ role: null, down: null, pause: null }));
  const close = (process, what, at) => {
    const span = open[process][what];
    if (span) span.to = at;
    open[process][what] = null;
  };
  for (const moment of run.moments) {
    const { at, kind, process } = moment;
    if (kind === 'network' || kind === 'violation') jumps.push(moment);
    if (process === null) continue;
    const now = open[process];
    const begin = (what, list, more) => {
      now[what] = { from: at, to: END, ended: false, moment, ...more };
      list.push(now[what]);
    };
    if (kind === 'role') {
      close(process, 'role', at);
      begin('role', processes[process].roles, { role: moment.role, term: moment.term });
    } else if (kind === 'killed' || kind === 'stopped') {
      for (const what of ['role', 'pause', 'down']) close(process, what, at);
      begin('down', processes[process].down, { why: kind });
    } else if (kind === 'started') {
      for (const what of ['role', 'pause', 'down']) close(process, what, at);
    } else if (kind.startsWith('disk')) {
      processes[process].disk.push(moment);
    } else if (kind === 'paused') {
      begin('pause', processes[process].paused, {});
    } else if (kind === 'resumed') {
      close(process, 'pause', at);
    }
  }
  for (const operation of run.operations) {
    const process = processes[operation.process];
    // Use the first free lane.
    let lane = 0;
    const busy = (process.busy ||= []);
    while (busy[lane] !== undefined && busy[lane] > operation.call) lane += 1;
    busy[lane] = operation.end === null ? Infinity : operation.end;
    operation.lane = lane;
    process.operations.push(operation);
    process.lanes = Math.max(process.lanes, lane + 1);
  }
}

// Median delay of delivered datagrams. Lost datagrams are drawn with the same slope.
const usualDelay = (() => {
  const delays = [];
  const step = Math.max(1, Math.floor(COUNT / 2000));
  for (let i = 0; i < COUNT; i += step) {
    if (D.fate[i] === DELIVERED && D.from[i] !== D.to[i]) delays.push(D.at[i] - D.sent[i]);
  }
  delays.sort((a, b) => a - b);
  return delays.length ? Math.max(1, delays[delays.length >> 1]) : 10000;
})();
// The time at which each datagram's line ends.
const ends = new Float64Array(COUNT);
// Running maximum of `ends`. It never decreases, so it allows a binary search.
const endsUpTo = new Float64Array(COUNT);
for (let i = 0, latest = 0; i < COUNT; i += 1) {
  const arrived = D.at[i] > D.sent[i] ? D.at[i] : D.sent[i] + usualDelay * 0.6;
  ends[i] = arrived;
  latest = Math.max(latest, arrived);
  endsUpTo[i] = latest;
}
function firstAtLeast(sorted, value) {
  let [low, high] = [0, sorted.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (sorted[middle] < value) low = middle + 1; else high = middle;
  }
  return low;
}
const plain = (text) => text.toLowerCase();
const searchable = run.texts.map(plain);
const focus = run.violation ? run.violation.at : Math.max(...[run.lastAt, 0]);

// ---------------------------------------------------------------- filters, view and selection

const wanted = {
  kinds: run.kinds.map(() => true),
  fates: run.fates.map(() => true),
  processes: run.processes.map(() => true),
  from: -1,
  to: -1,
  self: false,
  text: '',
};
const view = { from: 0, to: END, scroll: 0 };
let selected = null; // { what: 'datagram' | 'operation' | 'moment', index }
let hovered = null;
let shown = new Uint8Array(COUNT);
let shownCount = 0;

function applyFilters() {
  const words = plain(wanted.text).trim();
  const textFits = words === '' ? null : searchable.map((text) => text.includes(words));
  const nameFits = (i) => `${run.kinds[D.kind[i]]} ${run.processes[D.from[i]]} ${run.processes[D.to[i]]} #${D.id[i]}`.includes(words);
  shownCount = 0;
  for (let i = 0; i < COUNT; i += 1) {
    const fits = wanted.kinds[D.kind[i]] && wanted.fates[D.fate[i]]
      && wanted.processes[D.from[i]] && wanted.processes[D.to[i]]
      && (wanted.from < 0 || wanted.from === D.from[i]) && (wanted.to < 0 || wanted.to === D.to[i])
      && (wanted.self || D.from[i] !== D.to[i])
      && (!textFits || textFits[D.text[i]] || nameFits(i));
    shown[i] = fits ? 1 : 0;
    shownCount += fits ? 1 : 0;
  }
  byId('found').textContent = words === '' ? '' : `${grouped(shownCount)} datagrams`;
}
const grouped = (number) => String(number).replace(/\B(?=(\d{3})+$)/g, ',');
