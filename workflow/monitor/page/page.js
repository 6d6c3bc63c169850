"use strict";
// Poll for updates every second and draw them. Text from the run is only ever set as textContent.

const byId = (id) => document.getElementById(id);
const HEIGHT = 185;
const LOSS = "learning/total";
const RATIO = "learning/over baseline";
const TOP_HEIGHT = 150; // of the charts on the first screen
const SECTIONS = { // where the name does not say
  "physics/truth": "phase", "physics/model": "phase", [LOSS]: "learning", [RATIO]: "learning", "learning/new outputs": "learning",
};
const PLAYED = /^rollout\/(truth|prediction)$/;
const FAINT = "66"; // opacity of the training losses in a comparison, in hexadecimal
const DASHES = [[7, 4], [2, 3], [9, 3, 2, 3], [14, 4]]; // of the baselines in a comparison
const FONT = "12px system-ui, sans-serif";
const MARK_ROWS = 4; // of labels in a chart
const LANE = 20; // pixels of a lane
const LABEL = 20; // least pixels between the labels of a logarithmic axis
const PATIENCE = 20000; // request timeout in ms: a broken tunnel raises no error
const NOTES = 200; // rows of events that are kept
const X_LABELS = { step: "training step", elapsed: "elapsed time [s]", samples: "samples drawn", age: "age [iterations]", horizon: "horizon [model steps]" };
const LOGARITHMIC = /^(learning|forgetting|callbacks)\/|^rollout\/error$|^ensemble\/error |^reducer\/norms$/;

const drawn = new Map(); // name of a chart -> what is on the screen
const ranges = { time: null, step: null, iteration: null }; // zoom ranges; null shows the whole run
const only = saved ? null : new URLSearchParams(location.search).get("run"); // one of several runs
let comparing = only === null && !saved ? null : false; // null until the server has replied, or while a sweep has one run
let inapplicable = []; // sections
let reopen = ""; // the command that serves this page again
let over = false; // whether the run has ended or is lost
let life = 0;
let since = 0; // number of events received
let times = [0, 1];
let timer = 0;
let asking = false;
let again = false; // a refresh was requested during a poll

function make(tag, text = "", className = "") {
  const node = document.createElement(tag);
  node.textContent = text;
  if (className) node.className = className;
  return node;
}

function colour(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(name).trim();
}

const ruler = Object.assign(document.createElement("canvas").getContext("2d"), { font: FONT });

// Return the width of the longest text in pixels.
function widest(texts) {
  return Math.ceil(Math.max(0, ...texts.map((text) => ruler.measureText(text).width)));
}

function needsExponent(value) {
  return value !== 0 && (Math.abs(value) >= 1e6 || Math.abs(value) < 1e-3);
}

function short(value, digits = 4, exponent = needsExponent(value)) {
  if (value === null || value === undefined) return "";
  if (typeof value === "string") return value; // "NaN" or "Infinity"
  if (exponent && value !== 0) return value.toExponential(digits - 2).replace(/\.?0*e\+?/, "e");
  return String(Number(value.toPrecision(digits)));
}

// Format the numbers of an axis in one notation, with enough digits to tell them apart.
function distinct(values, digits = 4) {
  const exponent = values.some((value) => value !== null && needsExponent(value));
  const texts = values.map((value) => short(value, digits, exponent));
  return digits < 12 && new Set(texts).size < new Set(values).size ? distinct(values, digits + 1) : texts;
}

// Like `short`, but keep every digit of a step or a count.
function exact(value) {
  return Number.isInteger(value) && Math.abs(value) < 1e12 ? String(value) : short(value);
}

function clock(t, seconds = true) {
  const date = new Date(1000 * t);
  const day = times[1] - times[0] > 86400 ? `${date.toLocaleDateString(undefined, { day: "numeric", month: "short" })} ` : "";
  return day + date.toTimeString().slice(0, seconds ? 8 : 5);
}

// Return the query parameters that name the runs on display.
function whose() {
  return only === null ? selection() : { run: only };
}

async function ask(path, values) {
  if (saved) return savedAnswer(path, values);
  const response = await fetch(`${path}?${new URLSearchParams({ ...values, ...whose() })}`, { signal: AbortSignal.timeout(PATIENCE) });
  if (!response.ok) throw new Error(`${path}: ${response.status}`);
  return response.json();
}

// ---------------------------------------------------------------- polling

async function turn() {
  if (asking) { again = true; return; }
  asking = true;
  clearTimeout(timer);
  let wait = 1000;
  try {
    let news = comparing === false ? null : await ask("runs");
    comparing = news?.sweep ? null : Boolean(news?.rows.length);
    if (comparing && life) return location.reload(); // a sweep has got its second run
    if (comparing) {
      showRuns(news);
      for (const chart of drawn.values()) {
        if (!(chart.name in news.charts)) [chart.figure.hidden, chart.asked, chart.constant] = [true, "", ""];
      }
    } else {
      news = await ask("news", { since });
      if (life && news.life !== life) return location.reload(); // the run was resumed or replaced
      life = news.life;
      show(news);
      since = news.events;
    }
    for (const [name, changed] of Object.entries(news.charts)) {
      if (drawn.has(name)) continue;
      drawn.set(name, frame(name, changed));
      if (name === "inversion/spectra" && drawn.has("physics/density")) leadWithPlasma();
    }
    hideEmptySections(); // before the charts measure their width
    await Promise.all(Object.entries(news.charts).map(([name, changed]) => update(name, changed)));
    hideEmptySections();
    if (news.reading) wait = 200;
  } catch (error) {
    away(error);
    wait = 3000;
  } finally {
    if (again || !saved) timer = setTimeout(turn, again ? 0 : document.hidden ? 60000 : wait);
    asking = again = false;
  }
}

function away(error) {
  const state = byId("state");
  const silent = error instanceof TypeError || error.name === "TimeoutError";
  if (!silent) console.error(error);
  state.textContent = "disconnected";
  document.title = `disconnected: ${byId("name").textContent}`;
  state.className = "away";
  state.hidden = false;
  byId("why").textContent = `Showing the last data received. ${reopen && `Reopen the page with: ${reopen}`}`;
}

// ---------------------------------------------------------------- text

function show(news) {
  const shown = news.diverged ? "diverged" : news.state;
  document.title = `${shown}: ${news.title}`;
  byId("name").textContent = news.title;
  const state = byId("state");
  if (state.textContent !== shown) state.textContent = shown; // or screen readers repeat it
  state.className = shown;
  inapplicable = news.hidden;
  reopen = news.command;
  over = news.over;
  byId("back").hidden = only === null;
  showProgress(news);
  showFlow(news.flow);
  const why = news.progress || (["running", "ended"].includes(shown) ? "" : news.why);
  setText(byId("why"), [why, saved && `saved on ${saved.date}`].filter(Boolean).join(" · "));
  byId("folder").textContent = `Run folder: ${news.folder}`;
  if (news.times[0] !== null) times = [news.times[0], Math.max(news.times[1], news.times[0] + 1)];
  for (const list of document.querySelectorAll("main dl")) {
    showStatus(list, news.words[list.parentNode.id] ?? []);
  }
  for (const term of document.querySelectorAll("dt")) term.nextElementSibling.classList.toggle("alert", news.alerts.includes(term.textContent));
  if (news.config && byId("config").textContent !== news.config) {
    byId("config").textContent = news.config;
    byId("settings").hidden = false;
  }
  if (news.ensemble) {
    byId("members").replaceChildren(...proportions(news.ensemble.parts));
    fill("ensemble", "Members that are not done", ["member", "state", "attempt", "used for", "parameters"], news.ensemble.members, "");
  }
  if (news.diagnosis) showDiagnosis(news.diagnosis, news.over);
  showProblems(news.problems);
  showLedger(news.ledger, news.over, news.noun);
  fill("stream", "Data that gave no sample", ["outcome", "by", "reason", "count"], news.reasons,
    "Nothing has been dropped or lost.");
  fill("reducer", "Rejected votes", ["learner", "reason", "count"], news.faults, "");
  fill("forgetting", "Loss on each window: when it ended, and now", ["window", "then", "now", "change"],
    news.forgetting.map(([window, then, now]) => [window, then, now, now - then]), "");
  const notes = byId("notes");
  notes.prepend(...news.notes.reverse().map((note) => make("li", `${clock(note.t)} ${note.text}`, note.kind)));
  while (notes.children.length > NOTES) notes.lastChild.remove();
}

// Reuse unchanged nodes to preserve the selection, focus and screen reader position.
function showStatus(list, words) {
  const terms = [...list.querySelectorAll("dt")];
  if (terms.map((term) => term.textContent).join() !== words.map(([label]) => label).join()) {
    return list.replaceChildren(...words.flatMap(([label, text, meaning]) => {
      const term = Object.assign(make("dt", label), { tabIndex: 0 });
      term.dataset.meaning = meaning;
      term.setAttribute("aria-description", meaning);
      return [term, make("dd", text)];
    }));
  }
  return words.forEach(([, text], i) => {
    const definition = terms[i].nextElementSibling;
    if (definition.textContent !== text) definition.textContent = text;
  });
}

// Return a stacked bar of [label, count] pairs, and its legend.
function proportions(parts) {
  const bar = make("div", "", "bar");
  const list = make("ul", "", "parts");
  parts.forEach(([what, count], i) => {
    if (!count) return;
    const part = make("div");
    part.style.flex = `${count} 0 0`;
    part.title = `${what}: ${count}`;
    const item = make("li");
    const key = make("i");
    part.style.background = key.style.background = what === "not started" ? "var(--line)" : `var(--c${i % 8})`;
    item.append(key, `${what} ${count}`);
    bar.append(part);
    list.append(item);
  });
  return [bar, list];
}

function showDiagnosis(diagnosis, over) {
  const line = document.querySelector("#diagnosis > p");
  if (line.textContent !== diagnosis.headline) line.textContent = diagnosis.headline;
  fill("diagnosis", "Incidents, newest first", ["when", "who", "what", "confidence", "evidence", "what to do"],
    diagnosis.incidents.map((one) => [
      `${clock(one.start)} to ${one.ongoing && !over ? "now" : clock(one.end)}`,
      one.host && !one.culprit.startsWith(one.host) ? `${one.culprit} on ${one.host}` : one.culprit,
      one.type,
      `${Math.round(100 * one.confidence)} %`,
      one.evidence.join("; "),
      one.action ? `${one.advice} Action taken: ${one.action}` : one.advice,
    ]), "");
}

function showLedger(ledger, over, noun) {
  const shown = JSON.stringify([ledger, over, noun]);
  if (byId("ledger").dataset.shown === shown) return;
  byId("ledger").dataset.shown = shown;
  const end = { true: "closed: all are accounted for", false: "NOT closed: some are not accounted for" };
  const title = make("h3", `Ledger: ${ledger.made} ${noun}${ledger.made === 1 ? "" : "s"} produced; ${end[ledger.closed] ?? (over ? "left open when the run was lost" : "open until the run ends")}`);
  title.title = `What became of each ${noun} of the simulation.`;
  byId("ledger").replaceChildren(title, ...(ledger.made ? proportions(ledger.parts) : []));
}

function fill(panel, caption, heads, rows, nothing) {
  const place = document.querySelector(`#${panel} > .table`);
  const shown = JSON.stringify(rows);
  if (place.dataset.shown === shown) return;
  place.dataset.shown = shown;
  if (!rows.length) return place.replaceChildren(...(nothing ? [make("p", nothing, "note")] : []));
  const table = make("table", "", "data");
  table.append(make("caption", caption));
  const head = table.createTHead().insertRow();
  head.append(...heads.map((text) => Object.assign(make("th", text), { scope: "col" })));
  const body = table.createTBody();
  for (const row of rows) {
    body.insertRow().append(...row.map((cell) =>
      typeof cell === "number" ? make("td", exact(cell), "number") : make("td", cell)));
  }
  return place.replaceChildren(table);
}

// ---------------------------------------------------------------- charts

function frame(name, changed) {
  const figure = make("figure");
  figure.hidden = !changed && name !== LOSS;
  figure.tabIndex = 0;
  const caption = make("figcaption");
  const parts = { title: make("h3"), note: make("span", "", "note"), meaning: make("p", "", "meaning"), plot: make("div"), definition: make("p", "", "note") };
  const files = make("span", "", "files");
  caption.append(make("div"), files);
  caption.firstChild.append(parts.title, " ", parts.note);
  parts.meaning.id = `about-${drawn.size}`;
  figure.setAttribute("aria-describedby", parts.meaning.id);
  figure.append(caption, parts.meaning, parts.plot, parts.definition);
  figure.dataset.name = name;
  document.querySelector(`#${SECTIONS[name] ?? name.split("/")[0].replace("learning", "scores")} > .charts`).append(figure);
  const chart = { name, figure, ...parts, changed: -1, asked: "", shape: "", uplot: null, x: "", shown: new Map() };
  const formats = [["PNG", asPicture, "as displayed"]];
  if (!saved) formats.push(["CSV", asTable, "all stored points of what is displayed"]); // the server writes it
  for (const [kind, write, what] of formats) {
    const button = make("button", kind);
    Object.assign(button, { type: "button", title: `Save this chart as a file: ${what}` });
    button.addEventListener("click", () => write(chart));
    files.append(button);
  }
  figure.addEventListener("keydown", (event) => move(chart, event));
  parts.plot.addEventListener("dblclick", () => zoom(chart.x, null));
  new ResizeObserver(() => { if (!figure.hidden && chart.width !== figure.clientWidth) turn(); }).observe(figure);
  return chart;
}

async function update(name, changed) {
  const chart = drawn.get(name);
  const width = Math.max(200, Math.min(4000, chart.figure.clientWidth));
  chart.width = width;
  if (chart.asked && !chart.figure.hidden && chart.figure.closest("details:not([open])")) return;
  const range = ranges[chart.x];
  const wanted = { name, width, x: byId("axis").value, mean: name.startsWith("learning/") ? byId("mean").value : 1 };
  if (PLAYED.test(name)) Object.assign(wanted, horizon() === null ? {} : { to: horizon() });
  else if (range) Object.assign(wanted, { from: range[0], to: range[1] });
  const asked = JSON.stringify([wanted, slots, over, byId("scale").value, byId("magnify").checked, colour("--ink")]);
  if (chart.changed === changed && chart.asked === asked) {
    if (chart.x === "time" && !range && chart.uplot) chart.uplot.setScale("x", { min: times[0], max: times[1] });
    return;
  }
  draw(chart, await ask("chart", wanted), width);
  chart.changed = changed;
  chart.asked = asked;
  chart.query = wanted;
}

function draw(chart, payload, width) {
  const points = payload.curves.reduce((sum, curve) => sum + curve.x.length, 0);
  const odd = payload.curves.reduce((sum, curve) => sum + curve.not_finite, 0);
  const positive = payload.curves.reduce((sum, { y }) => sum + y.filter((v) => v > 0).length, 0);
  const scale = byId("scale").value;
  const log = positive > 0 && Boolean(payload.log || (scale === "auto" ? payload.decades : scale === "log" && LOGARITHMIC.test(chart.name)));
  const below = log ? points - positive : 0;
  chart.x = payload.x;
  if (odd) payload.nothing = "No value so far was a finite number.";
  Object.assign(chart, { best: payload.best, interruptions: payload.interruptions ?? [], changes: payload.changes ?? [], bars: payload.bars, lanes: payload.lanes, latest: payload.curves.map((curve) => curve.latest) });
  chart.constant = payload.constant && ![LOSS, RATIO].includes(chart.name) ? constantInWords(payload) : "";
  chart.figure.hidden = Boolean(chart.constant) || !(points || odd || payload.picture || payload.png || chart.name === LOSS);
  chart.figure.classList.toggle("image", Boolean(payload.picture));
  if (payload.frames) showFrames(payload.frames);
  chart.figure.dataset.points = payload.picture ? payload.picture.pixels[0] * payload.picture.pixels[1] : points;
  chart.figure.dataset.scale = log ? "log" : "linear";
  chart.title.textContent = payload.title;
  chart.definition.textContent = payload.definition;
  chart.meaning.textContent = payload.meaning;
  chart.note.textContent = [payload.unit && `[${payload.unit}]`, payload.caption, odd && `${odd} values were not finite`,
    payload.left_out && `${payload.left_out} more are not drawn`, below && `${below} points at or below 0 are hidden on the log scale`].filter(Boolean).join(", ");
  if (payload.png) {
    return chart.plot.replaceChildren(Object.assign(make("img"), { src: `data:image/png;base64,${payload.png}`, alt: payload.title }));
  }
  chart.figure.setAttribute("aria-label", inWords(payload));
  if (payload.picture) {
    const { at, what, unit } = payload.picture;
    chart.note.textContent = (unit && `[${unit}] `) + [what, !(payload.frames?.length > 1) && `${payload.x} ${at}`].filter(Boolean).join(", ");
    return chart.plot.replaceChildren(paint(payload, width, chart.figure.closest("#rollout, #inversion") ? TOP_TALL : TALL));
  }
  if (!points || chart.constant) {
    discardPlot(chart);
    chart.plot.replaceChildren(make("p", payload.nothing, "nothing"));
    return;
  }
  const data = uPlot.join(payload.curves.map(({ x, y }) => [x, log ? y.map((v) => (v > 0 ? v : undefined)) : y]));
  const shape = JSON.stringify([payload.curves.map((curve) => [curve.name, payload.bars ? curve.x.length : curve.x.length === 1]), log, payload.x, width, slots, colour("--ink")]);
  if (chart.uplot && chart.shape === shape) {
    chart.uplot.setData(data);
  } else {
    discardPlot(chart);
    chart.plot.replaceChildren();
    chart.uplot = new uPlot(options(chart, payload, width, log), data, chart.plot);
    chart.shape = shape;
  }
  chart.uplot.setLegend({ idx: chart.uplot.cursor.idx });
}

// Keep which curves are shown, for the next plot of a chart.
function discardPlot(chart) {
  for (const { curve, show } of chart.uplot?.series.slice(1) ?? []) chart.shown.set(curve, show);
  chart.uplot?.destroy();
  chart.uplot = null;
}

// Scripts that read the JSON or a CSV file know the validation loss as "held out".
function labelOf(curve) {
  return curve.name.replace(/(^|: )held out$/, "$1validation");
}

function constantInWords({ title, unit, curves, definition }) {
  const values = curves.map((curve) => `${curve.name.toLowerCase() === title.toLowerCase() ? "" : `${labelOf(curve)} `}${exact(curve.latest)}`);
  const constant = curves.some((curve) => curve.x.length > 1) ? " (constant)" : "";
  return `${title}${unit && ` [${unit}]`}: ${values.join(", ")}${constant}. ${definition}`.trim();
}

function inWords(payload) {
  if (payload.picture) {
    const { what, unit, low, high, at } = payload.picture;
    return `${payload.title}${what && `, ${what}`}, ${payload.x} ${at}, from ${short(low)} to ${short(high)} ${unit}`;
  }
  const curves = payload.lanes ? payload.lanes : payload.curves.filter((curve) => curve.y.length).map((curve) =>
    `${labelOf(curve)} from ${short(curve.y[0])} to ${short(curve.y.at(-1))}`);
  const marks = (payload.interruptions ?? []).map(([step, words]) => `; ${words} at ${payload.x} ${step}`).join("")
    + (payload.changes?.length ? `; ${payload.changes.at(-1)[1]} from ${payload.x} ${payload.changes.at(-1)[0]}` : "");
  return `${payload.title}${payload.unit && `, ${payload.unit}`}: ${curves.join("; ") || payload.nothing}${marks}`;
}

// Return the width of the labels on an x axis that ends at `last`.
function tickWidth(x, last) {
  return widest([x === "time" ? clock(times[1]) : x.includes("[") ? short(last ?? 0) : String(Math.round(last ?? 0))]);
}

// Return the powers of ten around the values of a logarithmic axis.
function decades(_, low, high) {
  const from = Math.max(-307, Math.floor(Math.log10(low ?? 1)));
  return [from, Math.min(308, Math.max(from + 1, Math.ceil(Math.log10(high ?? 1))))].map((power) => Number(`1e${power}`));
}

// Let a range include 1, where the model equals its baseline.
function aroundOne(range) {
  return (plot, low, high) => range(plot, Math.min(1, low ?? 1), Math.max(1, high ?? 1));
}

// Return the ticks of a logarithmic axis. With uPlot's own, values such as 1e-30 leave the page empty.
function logTicks(plot, _, low, high) {
  const [from, to] = [low, high].map((value) => Math.round(Math.log10(value)));
  const perDecade = plot.bbox.height / devicePixelRatio / (to - from); // pixels
  const ticks = [];
  for (let power = from; power <= to; power += Math.ceil(LABEL / perDecade)) {
    ticks.push(...(perDecade >= 3 * LABEL ? [1, 2, 5] : [1]).map((digit) => Number(`${digit}e${power}`)));
  }
  return ticks.filter((tick) => tick <= high);
}

// Return ticks at whole seconds of local time. uPlot's own lie outside a range that starts just before a second.
function timeTicks(_, __, low, high, wanted) {
  const step = Math.ceil(wanted);
  const zone = 60 * new Date(1000 * low).getTimezoneOffset();
  const ticks = [];
  for (let at = step * Math.ceil((low - zone) / step) + zone; at <= high; at += step) ticks.push(at);
  return ticks;
}

function options(chart, payload, width, log) {
  const { lanes, marks } = payload;
  const axis = { font: FONT, labelFont: FONT, stroke: colour("--soft"), grid: { stroke: colour("--line"), width: 1 }, ticks: { stroke: colour("--line"), width: 1 } };
  const upright = lanes
    ? { splits: () => lanes.map((_, i) => i), values: () => lanes }
    : { values: (_, splits) => distinct(splits).map((text, i) => payload.counts && !Number.isInteger(splits[i]) ? "" : text) };
  const margin = (plot) => Math.ceil(tickWidth(payload.x, plot.scales.x.max) / 2) + 4; // for half of an outer label
  upright.size = (plot, labels) => Math.max(margin(plot), widest(labels ?? []) + 18);
  // uPlot hides an axis unless one of `incrs` fits, and its own end at 1e32.
  if (log) Object.assign(upright, { splits: logTicks, filter: (_, ticks) => ticks, incrs: (_, __, ___, high) => [Math.max(5, high)] });
  const series = payload.curves.map((curve, place) => {
    const i = "run" in curve ? Math.max(0, slots.indexOf(curve.run))
      : Number(/^[a-z]+-(\d+)$/.exec(curve.name)?.[1] ?? place); // learner-3 is the same colour everywhere
    const faint = curve.minor && curve.name.endsWith(": training"); // too noisy for dashes
    const stroke = colour(`--c${i % 8}`) + (faint ? FAINT : "");
    const value = (plot, v) => (payload.counts ? exact : short)(plot.cursor.left >= 0 ? v : chart.latest[place]);
    const line = { curve: curve.name, label: labelOf(curve), stroke, width: lanes ? 8 : 1.5, dash: i < 8 ? undefined : [6, 3], value };
    if ("run" in curve) line.width = curve.minor ? 1.25 : 2.5;
    line.show = chart.shown.get(curve.name) ?? !faint; // until its entry in the legend is clicked
    if (curve.minor && !faint) line.dash = DASHES[curve.style % DASHES.length];
    if (payload.counts) line.paths = uPlot.paths.stepped({ align: 1 });
    if (curve.line && !payload.bars) Object.assign(line, { stroke: colour("--ink"), width: 2, dash: [3, 4] });
    if (marks && curve.name === "truth") Object.assign(line, { paths: uPlot.paths.bars({ size: [1, 60] }), width: 0, fill: stroke + FAINT, points: { show: false } });
    else if (marks) Object.assign(line, { paths: () => null, points: { show: true, space: 0, size: payload.curves[0].name === "truth" ? 5 : 8, fill: stroke } });
    else if (payload.bars) Object.assign(line, { paths: uPlot.paths.bars(beside(place, payload.curves.length)), fill: stroke, points: { show: false } });
    else line.points = lanes ? { show: false } : { fill: colour("--panel"), show: curve.x.length === 1 || undefined };
    return line;
  });
  return {
    width,
    height: lanes ? 66 + LANE * Math.max(2, lanes.length) : chart.figure.closest("#learning") && !comparing ? TOP_HEIGHT : HEIGHT,
    padding: [null, margin, null, null],
    legend: { show: !lanes, markers: { fill: (_, i) => i ? legendKey(series[i - 1]) : null } },
    cursor: { sync: { key: payload.x }, points: { width: 2, size: 8 }, hover: { prox: 10 }, drag: { x: true, y: false, setScale: false } },
    scales: {
      x: { time: payload.x === "time", range: (_, low, high) => payload.bars || payload.scatter ? beyond(payload, low, high) : span(payload.x, ...withMarks(chart, low, high)) },
      y: lanes ? { range: [-0.6, lanes.length - 0.4] } : payload.bars || payload.counts ? { range: (_, low, high) => [0, 1.05 * high || 1] } : log ? { distr: 3, range: chart.name === RATIO ? aroundOne(decades) : decades }
        : chart.name === RATIO ? { range: (_, __, high) => [0, 1.05 * Math.max(1, high)] } : payload.range ? { range: payload.range } : {},
    },
    axes: [{ ...axis, size: 30, label: X_LABELS[payload.x] ?? payload.x, labelSize: 16,
      space: (_, __, ___, last) => Math.max(60, tickWidth(payload.x, last) + 16), values: (_, splits, __, ___, step) => payload.scatter || payload.x === "elapsed" || payload.x.includes("[") ? distinct(splits) : splits.map((at) => payload.x === "time"
      ? clock(at, step < 60) : Number.isInteger(at) ? String(at) : ""), ...(payload.x === "time" && { splits: timeTicks }) }, { ...axis, ...upright }],
    series: [{ label: payload.x, value: (_, at) => at == null ? (chart.latest.every((v) => v == null) ? "" : over ? "last" : "latest") : payload.x === "time" ? clock(at) : exact(at) }, ...series],
    hooks: { draw: [(plot) => drawMarks(plot, chart)], setSelect: [(plot) => {
      const { left, width: wide } = plot.select;
      if (wide > 3) zoom(payload.x, [plot.posToVal(left, "x"), plot.posToVal(left + wide, "x")]);
      if (wide) plot.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false);
    }] },
  };
}

// Return a CSS background that looks like a curve's line.
function legendKey({ stroke, dash = [1] }) {
  let at = 0;
  return `repeating-linear-gradient(90deg, ${dash.map((length, i) => `${i % 2 ? "transparent" : stroke} ${at}px ${at += length}px`)})`;
}

// Extend a range to the marks: a fault can follow the last step.
function withMarks(chart, low, high) {
  const steps = chart.interruptions.map(([step]) => step);
  return [Math.min(low, ...steps), Math.max(high, ...steps)];
}

// Draw vertical lines at the best checkpoint and the interruptions, with labels where there is room.
function drawMarks(plot, chart) {
  const pen = plot.ctx;
  const [left, top, width, height] = ["left", "top", "width", "height"].map((name) => plot.bbox[name] / devicePixelRatio);
  const marks = [[chart.best, "best checkpoint", "--good"], ...chart.interruptions];
  const rows = Array.from({ length: MARK_ROWS }, () => []); // the spans that labels take
  pen.save();
  pen.scale(devicePixelRatio, devicePixelRatio);
  Object.assign(pen, { font: FONT, textAlign: "left", textBaseline: "top" });
  if (chart.name === RATIO) {
    pen.fillStyle = colour("--ink");
    pen.fillRect(left, top + plot.valToPos(1, "y"), width, 1);
  }
  pen.fillStyle = colour("--warn");
  for (const [step] of chart.changes) { // short ticks, because there can be one at each validation
    if (step < plot.scales.x.min || step > plot.scales.x.max) continue;
    pen.fillRect(Math.round(left + plot.valToPos(step, "x")) - 1, top + height - 8, 2, 8);
  }
  for (const [step, words, tone = "--bad"] of marks) {
    if (step == null || step < plot.scales.x.min || step > plot.scales.x.max) continue;
    const x = left + plot.valToPos(step, "x");
    const wide = widest([words]) + 10;
    const from = x + wide > left + width ? x - wide : x;
    const row = rows.findIndex((spans) => spans.every(([a, b]) => b <= from || from + wide <= a));
    pen.fillStyle = colour(tone);
    pen.fillRect(Math.round(x), top, 1, height);
    if (row < 0 || from < left) continue;
    rows[row].push([from, from + wide]);
    pen.fillText(words, from + 5, top + 2 + 15 * row);
  }
  pen.restore();
}

// ---------------------------------------------------------------- zooming

// Place two bar series side by side so that they do not overlap.
function beside(place, kinds) {
  return kinds === 2 ? { size: [0.4, 30], align: place ? 1 : -1 } : { size: [0.8, 60] };
}

// Pad the range by half a bar on each side.
function beyond(payload, low, high) {
  const room = (high - low || 1) / (2 * Math.max(1, ...payload.curves.map((curve) => curve.x.length)));
  return [low - room, high + room];
}

function span(x, low, high) {
  const [from, to] = ranges[x] ?? (x === "time" ? times : [low ?? 0, high ?? 1]);
  return to > from ? [from, to] : [from - 1, from + 1];
}

function zoom(x, range) {
  if (x) ranges[x] = range;
  turn();
}

function showWholeRun() {
  for (const x in ranges) ranges[x] = null;
  turn();
}

function move(chart, event) {
  if (!chart.uplot || event.ctrlKey || event.metaKey || event.altKey) return;
  const shown = chart.uplot.scales.x;
  const [min, max] = ranges[chart.x] ?? [shown.min, shown.max]; // the requested range, even if not yet drawn
  const wide = max - min;
  const to = {
    "+": [min + wide / 4, max - wide / 4], "-": [min - wide / 2, max + wide / 2],
    ArrowLeft: [min - wide / 4, max - wide / 4], ArrowRight: [min + wide / 4, max + wide / 4], 0: null,
  }[event.key];
  if (to === undefined) return;
  event.preventDefault();
  zoom(chart.x, to);
}

byId("scale").addEventListener("change", turn);
byId("magnify").addEventListener("change", turn);
byId("mean").addEventListener("change", turn);
byId("axis").addEventListener("change", showWholeRun);
byId("whole").addEventListener("click", showWholeRun);
document.addEventListener("visibilitychange", () => { if (!document.hidden) turn(); });
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", turn);
byId("download").addEventListener("click", saveRuns);
byId("filter").addEventListener("input", () => showRuns(shownRuns));
setUpChoices();
setUpSections();
setUpPlayer();
turn();
