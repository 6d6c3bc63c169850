"use strict";
// The table that compares runs, with its order and its choice of columns. Depends on page.js.

const COLUMNS = [["Run", "name"], ["State", "state"], ["Steps", "steps"], ["Best validation loss", "best"], ["At step", "best_step"], ["Last validation loss", "last"], ["VRMSE", "vrmse"], ["Validation set", "set"], ["Beats persistence for", "useful_steps"], ["Steps in range", "in_range"]];
const ROLLOUT_COLUMNS = 2; // the last ones, which only next-step models have
const KEY_COLUMNS = 4; // config keys that are shown at first
const collator = new Intl.Collator("en", { numeric: true });

let slots = null; // the selected runs; a run keeps its index, and so its colour, while selected
const ticked = new Map(recall("ticked")); // run -> whether the user wants its curves
const chosenColumns = new Map(recall("columns")); // config key -> whether the user wants its column
let order = recall("order") ?? { column: null, sign: 1 };
let shownRuns = null;

function selection() {
  return slots ? { runs: slots.filter((run) => run !== null).join() || "none" } : {};
}

// Draw the first `preferred` runs, as many as the server says, and those that were ticked.
function select(preferred) {
  const wanted = preferred.filter((run, place) => ticked.get(run) ?? place < shownRuns.automatic);
  const before = slots.join();
  slots = slots.map((run) => wanted.includes(run) ? run : null);
  for (const run of wanted.filter((one) => !slots.includes(one))) slots[[...slots, null].indexOf(null)] = run;
  if (slots.join() !== before) turn();
}

// Return whether each config key is shown. By default, these are the ones that vary most in `rows`.
function shownKeys(keys, rows) {
  const variety = keys.map((_, i) => new Set(rows.map((row) => row.values[i])).size);
  const varied = [...keys.keys()].filter((i) => variety[i] > 1 || rows.length < 2).sort((a, b) => variety[b] - variety[a]);
  return keys.map((key, i) => chosenColumns.get(key) ?? varied.slice(0, KEY_COLUMNS).includes(i));
}

function columnChoice(key) {
  const box = Object.assign(make("input"), { type: "checkbox" });
  box.addEventListener("change", () => {
    remember("columns", [...chosenColumns.set(key, box.checked)]);
    showRuns(shownRuns);
  });
  const label = make("label", key);
  label.prepend(box);
  return label;
}

function showColumns(place, shown) {
  document.querySelectorAll("#columns input").forEach((box, i) => { box.checked = shown[i]; });
  for (const { cells } of place.rows) shown.forEach((wanted, i) => { cells[COLUMNS.length + i].hidden = !wanted; });
  const hasRollouts = shownRuns.rows.some((row) => row.in_range);
  for (const { cells } of place.rows) {
    for (let i = COLUMNS.length - ROLLOUT_COLUMNS; i < COLUMNS.length; i++) cells[i].hidden = !hasRollouts;
  }
  setText(document.querySelector("#columns summary"), `Columns: ${shown.filter(Boolean).length} of ${shown.length} config keys that differ`);
  byId("columns").hidden = !shown.length;
}

// Missing values and NaN come last in either direction.
function compare(a, b) {
  const [noA, noB] = [a, b].map((value) => value === null || value === "" || value === "NaN");
  if (noA || noB) return noA - noB;
  return order.sign * (Number.isNaN(a - b) ? collator.compare(a, b) : a - b);
}

function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

function showRuns(table) {
  shownRuns = table;
  slots ??= table.selected;
  const { matching, found, faults } = filterRuns(table);
  select(matching);
  setText(byId("matches"), [`${matching.length} of ${table.rows.length} runs`, ...faults].join("; "));
  const heads = [...COLUMNS.map(([title]) => title), ...table.keys];
  const place = document.querySelector("#runs table");
  if (place.dataset.heads !== JSON.stringify(heads) || place.tBodies[0].rows.length !== table.rows.length) {
    place.dataset.heads = JSON.stringify(heads);
    place.tHead.rows[0].replaceChildren(...heads.map(heading));
    place.tBodies[0].replaceChildren(...table.rows.map((_, run) => emptyRow(run, heads.length)));
    document.querySelector("#columns div").replaceChildren(...table.keys.map(columnChoice));
  }
  showColumns(place, shownKeys(table.keys, matching.map((run) => table.rows[run])).map((shown, i) => shown || found.has(table.keys[i])));
  const column = heads.indexOf(order.column);
  [...place.tHead.rows[0].cells].forEach((cell, i) =>
    cell.setAttribute("aria-sort", i !== column ? "none" : order.sign > 0 ? "ascending" : "descending"));
  const nodes = [...place.tBodies[0].rows];
  const values = table.rows.map((row) => [...COLUMNS.map(([, key]) => row[key]), ...row.values]);
  for (const node of nodes) fillRow(node, table.rows[node.dataset.run], values[node.dataset.run]);
  for (const node of nodes) node.hidden = !matching.includes(Number(node.dataset.run));
  const rank = new Map(table.preferred.map((run, i) => [String(run), i]));
  const sorted = [...nodes].sort(({ dataset: a }, { dataset: b }) =>
    (column < 0 ? 0 : compare(values[a.run][column], values[b.run][column])) || rank.get(a.run) - rank.get(b.run));
  if (sorted.some((node, i) => node !== nodes[i])) place.tBodies[0].append(...sorted);
  setText(byId("problems"), [...table.notes, ...table.rows.filter((row) => row.problem).map((row) => `${row.name}: ${row.problem}`)].join("\n"));
  const states = new Map();
  for (const { state } of table.rows) states.set(state, (states.get(state) ?? 0) + 1);
  document.title = `${table.rows.length} runs`;
  setText(byId("name"), document.title);
  byId("state").hidden = true;
  setText(byId("why"), [...states].map(([state, count]) => `${count} ${state}`).join(", "));
}

function heading(title) {
  const button = Object.assign(make("button"), { type: "button", title: "Sort by this column" });
  button.append(...title.split(/(?<=\.)/).flatMap((word) => [word, make("wbr")]));
  button.addEventListener("click", () => {
    order = { column: title, sign: order.column === title ? -order.sign : 1 };
    remember("order", order);
    showRuns(shownRuns);
  });
  const cell = Object.assign(make("th"), { scope: "col" });
  cell.append(button);
  return cell;
}

function emptyRow(run, columns) {
  const node = make("tr");
  node.dataset.run = run;
  node.append(...Array.from({ length: columns }, () => make("td", "", "number")));
  const box = Object.assign(make("input"), { type: "checkbox" });
  box.addEventListener("change", () => {
    remember("ticked", [...ticked.set(run, box.checked)]);
    showRuns(shownRuns);
  });
  node.cells[0].append(box, Object.assign(make("a"), { href: `?run=${run}` }));
  return node;
}

function cellText(value) {
  return value === null || value === undefined || value === "" ? "–" : exact(value);
}

// Save the rows on display in their order, with all config keys that differ.
function saveRuns() {
  const shown = [...document.querySelectorAll("#runs tbody tr:not([hidden])")].map((node) => node.dataset.run);
  save("runs.csv", `runs.csv?${new URLSearchParams({ runs: shown.join() || "none" })}`);
}

function fillRow(node, row, values) {
  const [box, link] = node.cells[0].children;
  const slot = slots.indexOf(Number(node.dataset.run));
  box.checked = slot >= 0;
  box.style.accentColor = `var(--c${Math.max(0, slot) % 8})`;
  box.setAttribute("aria-label", `Draw the curves of ${row.name}`);
  setText(link, row.name);
  link.title = row.folder;
  Object.assign(node.cells[1], { className: row.state, title: row.why });
  values.forEach((value, i) => {
    if (i) setText(node.cells[i], cellText(value));
  });
}
