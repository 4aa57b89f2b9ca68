// Shows /overview, /queues and /oxia. Texts of the cluster only ever become text nodes, never markup.

const REFRESH_MS = 2000;
const TIMEOUT_MS = 5000;
const QUEUES_REFRESH_MS = 5000;
const QUEUES_TIMEOUT_MS = 15000;
const KEY_LABEL_PX = 120;
const LEADER_LABEL_PX = 20;
// Requests a second: without a floor, a single request would glow red in an idle cluster.
const HEAT_SCALE_MIN = 1000;
const TONES = {
  up: 'good', done: 'good', running: 'busy', draining: 'busy', drained: 'busy', slow: 'warn',
  hot: 'warn', 'timed-out': 'warn', refused: 'warn', down: 'bad', lost: 'bad', full: 'bad', 'not reached': 'bad',
  master: 'good', routed: 'good', primary: 'good', standby: 'busy', promoting: 'warn', demoted: 'warn',
  serving: 'good', deleting: 'warn',
};

const byId = (id) => document.getElementById(id);
const show = (id, ...children) => byId(id).replaceChildren(...children);

function element(tag, className, ...children) {
  const node = Object.assign(document.createElement(tag), className && { className });
  node.append(...children);
  return node;
}

function styled(node, style) {
  Object.assign(node.style, style);
  return node;
}

const count = (number) => number.toLocaleString('en');
const load = (of) => of.reads_per_second + of.writes_per_second;
const sum = (list, field) => list.reduce((total, item) => total + item[field], 0);
const largest = (list, value) => list.reduce((most, item) => Math.max(most, value(item)), 1);

function size(bytes) {
  const step = Math.min(5, Math.floor(Math.log2(bytes || 1) / 10));
  return step ? `${(bytes / 1024 ** step).toFixed(1)} ${' KMGTP'[step]}iB` : `${bytes} B`;
}

function time(ms) {
  const [unit, name] = ms < 120e3 ? [1e3, 's'] : ms < 7200e3 ? [60e3, 'min'] : [3600e3, 'h'];
  return `${Math.round(ms / unit)} ${name}`;
}

// Neighbouring ids get distant hues, and none gets the red of a missing leader.
const storeColor = (id) => (id ? `oklch(58% .12 ${70 + ((id * 173) % 280)})` : 'var(--faint)');

// By the square root, so that a little load shows beside much.
function heatColor(share) {
  const level = Math.sqrt(share);
  return share ? `oklch(${90 - 34 * level}% ${0.1 + 0.11 * level} ${95 - 70 * level} / ${0.3 + 1.4 * level})` : 'var(--page)';
}

const swatch = (className, background) => styled(element('span', className), { background });
const badge = (text) => element('span', `badge ${TONES[text] ?? ''}`, text);
const store = (id) => (id ? [swatch('dot', storeColor(id)), id] : 'none');
const key = (text) => Object.assign(element('code', '', text || '(first key)'), { title: text });

// A column with a bar that compares each row with the largest.
function bars(rows, value, format = count) {
  const most = largest(rows, value);
  const fill = (share) => `linear-gradient(90deg, var(--busy) ${100 * share}%, var(--line) 0)`;
  return (row) => [swatch('bar', fill(value(row) / most)), format(value(row))];
}

function showTable(id, rows, whenEmpty, columns) {
  const line = (tag, cells) => element('tr', '', ...cells.map((cell) => element(tag, '', ...[cell].flat())));
  const head = line('th', Object.keys(columns));
  const body = rows.map((row) => line('td', Object.values(columns).map((cell) => cell(row))));
  show(id, rows.length ? element('table', '', head, ...body) : element('p', '', whenEmpty));
}

function showTotals({ stores, regions, ranges, operators_running }) {
  const total = (name, value, tone) => element('div', '', element('b', tone, value), element('small', '', name));
  const part = (name, some, all) => total(`of ${count(all)} ${name}`, count(some), some < all ? 'bad' : 'good');
  const expected = stores.filter((one) => one.state !== 'lost');
  show('totals',
    part('stores up', stores.filter((one) => one.state === 'up').length, expected.length),
    part('regions led', sum(stores, 'leaders'), regions),
    total(`in about ${count(sum(ranges, 'keys'))} keys`, size(sum(ranges, 'bytes'))),
    total('reads a second', count(sum(stores, 'reads_per_second'))),
    total('writes a second', count(sum(stores, 'writes_per_second'))),
    total('operators running', count(operators_running)));
}

function describe(range) {
  return [
    range.regions === 1 ? `region ${range.first_region}` : `${count(range.regions)} regions`,
    range.leaderless && `${count(range.leaderless)} without a leader`,
    range.leader_store && `led on store ${range.leader_store}`,
    `${size(range.bytes)}, ${count(range.keys)} keys`,
    `${count(range.reads_per_second)} reads/s, ${count(range.writes_per_second)} writes/s`,
    `${range.start_escaped || '(first key)'} to ${range.end_escaped || '(end)'}`,
  ].filter(Boolean).join('  ·  ');
}

function showRanges({ ranges, sample_interval_ms }) {
  const hottest = largest(ranges, (range) => Math.max(HEAT_SCALE_MIN, ...range.heat));
  const biggest = largest(ranges, (range) => range.bytes);
  const width = byId('ranges').clientWidth / ranges.length;
  const labelEvery = Math.ceil(KEY_LABEL_PX / width);
  const columns = ranges.map((range, index) => {
    const band = (value, age) => `${heatColor(value / hottest)} 0 ${(100 * (age + 1)) / range.heat.length}%`;
    const leader = swatch('leader', range.leaderless ? 'var(--bad)' : storeColor(range.leader_store));
    if (width >= LEADER_LABEL_PX) leader.append(range.leaderless ? '!' : range.leader_store || '');
    const column = element('div', 'range',
      styled(element('span', 'size'), { height: `${(100 * range.bytes) / biggest}%` }),
      leader,
      swatch('heat', `linear-gradient(${range.heat.toReversed().map(band)})`),
      index % labelEvery ? '' : styled(key(range.start_escaped), { width: `${100 * labelEvery}%` }));
    const tell = () => show('range', describe(range));
    return Object.assign(column, { tabIndex: 0, ariaLabel: describe(range), onpointerenter: tell, onfocus: tell });
  });
  const focused = [...byId('ranges').children].indexOf(document.activeElement);
  show('ranges', ...columns);
  show('range', ranges.length ? 'Point at a range for its figures.' : 'Waiting for the first sample.');
  columns[focused]?.focus({ preventScroll: true });
  show('oldest', `${time((ranges[0]?.heat.length ?? 0) * sample_interval_ms)} ago`);
  const ramp = `linear-gradient(90deg, ${[0.001, 0.25, 0.5, 0.75, 1].map(heatColor)})`;
  show('scale', '0', swatch('ramp', ramp), `${count(hottest)} requests/s`);
}

function showTables({ stores, busiest, operators }) {
  const drain = (one) => one.drain && (one.drain.safe_to_stop ? 'drained' : 'draining');
  const states = (one) => [one.state, drain(one), one.slow && 'slow', one.full && 'full', one.unreachable && 'not reached'];
  showTable('stores', stores, 'No store has joined yet.', {
    Store: (one) => store(one.store),
    Address: (one) => key(one.address),
    State: (one) => states(one).filter(Boolean).map(badge),
    Leaders: bars(stores, (one) => one.leaders),
    Replicas: bars(stores, (one) => one.replicas),
    'Requests/s': bars(stores, load),
    Data: bars(stores, (one) => one.region_bytes, size),
    Free: (one) => (one.capacity_bytes ? `${size(one.available_bytes)} of ${size(one.capacity_bytes)}` : ''),
    Labels: (one) => Object.entries(one.labels).map((label) => badge(label.join('='))),
  });
  showTable('busiest', busiest, 'No region has any load.', {
    Region: (one) => [one.region, ' ', one.hot ? badge('hot') : ''],
    Start: (one) => key(one.start_escaped),
    Leader: (one) => store(one.leader_store),
    'Requests/s': bars(busiest, load),
    Data: (one) => size(one.bytes),
  });
  showTable('operators', operators, 'Nothing is being changed.', {
    Region: (one) => one.region,
    By: (one) => one.scheduler ?? 'hand',
    State: (one) => badge(one.state),
    Age: (one) => time(one.age_ms),
    Action: (one) => [one.action, ' ', element('small', '', one.detail)],
  });
}

// When each part of the page was last fetched.
const fetched = {};
const outdated = (part) => (fetched[part] ? ` (the figures shown are ${time(Date.now() - fetched[part])} old)` : '');

// The token stays in its input field: it is in no cookie and no storage, and a reload forgets it.
async function fetchJson(path, signal) {
  const token = byId('token').value.trim();
  const response = await fetch(path, { signal, headers: token ? { Authorization: `Bearer ${token}` } : {} });
  if (response.ok) return response.json();
  if (response.status === 401 || response.status === 403) {
    // Not earlier: browsers warn of a password field outside a form, even of a hidden one.
    byId('token').type = 'password';
    byId('login').hidden = false;
  }
  const isJson = response.headers.get('Content-Type') === 'application/json';
  throw new Error(isJson ? (await response.json()).error.message : await response.text());
}

async function update() {
  const overview = await fetchJson('overview', AbortSignal.timeout(TIMEOUT_MS));
  show('cluster', overview.cluster);
  show('alerts', ...overview.alerts.map((alert) => element('li', '', alert)));
  showTotals(overview);
  showRanges(overview);
  showTables(overview);
  show('updated', `as of ${new Date().toLocaleTimeString()}`);
  show('failure');
  fetched.overview = Date.now();
}

function showFirst(id, { rows, more }, whenEmpty, columns) {
  showTable(id, rows, whenEmpty, columns);
  if (more) byId(id).prepend(element('p', '', `Only the first ${rows.length} are shown.`));
}

function showQueues({ clusters, cluster, standby, rooms, brokers, topics, groups }) {
  // Replacing the options would close their list under the pointer.
  if (document.activeElement !== byId('queue-cluster')) {
    show('queue-cluster', ...clusters.map((name) => new Option(name, name, false, name === cluster)));
  }
  const behind = standby.lag_ms === null ? '' : `lag ${time(standby.lag_ms)}`;
  show('standby', badge(standby.role), element('small', '', behind));
  show('queue-failure', standby.error);
  const isDrained = (name) => rooms.some((room) => room.drained && room.name.toLowerCase() === name.toLowerCase());
  showFirst('brokers', brokers, 'No broker is registered.', {
    Broker: (one) => key(one.name),
    Role: (one) => badge(one.id ? `slave ${one.id}` : 'master'),
    Room: (one) => [one.room, ' ', isDrained(one.room) ? badge('drained') : ''],
    Address: (one) => key(one.address),
    Topics: (one) => count(one.topics),
  });
  showFirst('topics', topics, 'None.', {
    Topic: (one) => key(one.name),
    State: (one) => badge(one.routed ? 'routed' : 'no route'),
    Brokers: (one) => count(one.brokers),
    Queues: (one) => count(one.queues),
  });
  const lag = bars(groups.rows, (one) => one.lag);
  showFirst('groups', groups, 'None.', {
    Group: (one) => key(one.name),
    Topics: (one) => count(one.topics),
    Queues: (one) => count(one.queues),
    Lag: (one) => (one.lag === null ? element('small', '', 'not known') : [...lag(one), one.queues_without_end ? '+' : '']),
  });
}

let queuesRequest;

async function updateQueues() {
  queuesRequest?.abort();
  queuesRequest = new AbortController();
  const signal = AbortSignal.any([queuesRequest.signal, AbortSignal.timeout(QUEUES_TIMEOUT_MS)]);
  const query = new URLSearchParams({ cluster: byId('queue-cluster').value, prefix: byId('prefix').value });
  try {
    const queues = await fetchJson(`queues?${query}`, signal);
    byId('queues').hidden = !queues.clusters.length;
    if (queues.clusters.length) showQueues(queues);
    fetched.queues = Date.now();
  } catch (error) {
    if (error.name !== 'AbortError') show('queue-failure', `No news of the queues${outdated('queues')}: ${error.message}`);
  }
}

function showOxia({ namespaces, shards }) {
  const hash = (number) => number.toString(16).padStart(8, '0');
  byId('oxia').hidden = !namespaces.rows.length;
  show('oxia-failure');
  showFirst('namespaces', namespaces, 'None.', {
    Namespace: (one) => key(one.name),
    State: (one) => badge(one.deleting ? 'deleting' : 'serving'),
    Shards: (one) => count(one.shards),
    'Notifications kept': (one) => time(one.notifications_retention_ms),
  });
  showFirst('shards', shards, 'None.', {
    Namespace: (one) => key(one.namespace),
    Shard: (one) => one.id,
    Hashes: (one) => key(`${hash(one.hash_min)}-${hash(one.hash_max)}`),
    Region: (one) => one.region ?? 'not known',
    Leader: (one) => store(one.leader_store),
  });
}

async function updateOxia() {
  try {
    showOxia(await fetchJson('oxia', AbortSignal.timeout(QUEUES_TIMEOUT_MS)));
    fetched.oxia = Date.now();
  } catch (error) {
    show('oxia-failure', `Cannot read the namespaces${outdated('oxia')}: ${error.message}`);
  }
}

async function repeat(pauseMs, step) {
  if (!byId('pause').checked && !document.hidden) await step();
  setTimeout(() => repeat(pauseMs, step), pauseMs);
}

byId('queues').oninput = updateQueues;
repeat(REFRESH_MS, () => update().catch((error) => show('failure', `No news from placement${outdated('overview')}: ${error.message}`)));
repeat(QUEUES_REFRESH_MS, updateQueues);
repeat(QUEUES_REFRESH_MS, updateOxia);
