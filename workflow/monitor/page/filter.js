"use strict";
// The filter of the table of runs: words, and conditions such as lr<0.01. Depends on runs.js.

const OPERATORS = { "=": (d) => d === 0, "==": (d) => d === 0, "!=": (d) => d !== 0, "<": (d) => d < 0, "<=": (d) => d <= 0, ">": (d) => d > 0, ">=": (d) => d >= 0 };
const CONDITION = /^([^<>!=]+)([<>!=]+)(.*)$/;

const lower = (value) => String(value ?? "").toLowerCase();

// Return each run's values for a name in a condition: a column's, or else those of the config keys that end in it.
function valuesNamed({ rows, keys, common }, name) {
  const column = COLUMNS.find(([title, key]) => [key, lower(title).replaceAll(" ", "_")].includes(name === "loss" ? "best" : name));
  if (column?.[1] === "in_range") return rows.map((row) => [parseFloat(row.in_range) || lower(row.in_range)]); // as in "7, then diverges"
  if (column) return rows.map((row) => [lower(row[column[1]])]);
  const isNamed = (key) => `.${lower(key)}`.endsWith(`.${name}`);
  const shared = Object.entries(common).filter(([key]) => isNamed(key)).map(([, value]) => value);
  return rows.map((row) => [...row.values.filter((_, i) => isNamed(keys[i])), ...shared].map(lower));
}

// Return why no value can meet a condition, or "".
function faultOf(name, operator, wanted, values) {
  if (!values.length) return `no column or config key is named "${name}"`;
  if (!Object.hasOwn(OPERATORS, operator)) return `"${operator}" is none of = != < <= > >=`;
  if (!wanted) return `"${name}${operator}" lacks a value`;
  if (!/[<>]/.test(operator)) return "";
  if (Number.isNaN(Number(wanted))) return `"${wanted}" is not a number`;
  return values.every((value) => Number.isNaN(Number(value))) ? `"${name}" is not a number` : "";
}

function meets(values, operator, wanted) {
  const holds = (value) => OPERATORS[operator](value === wanted ? 0 : value === "" ? NaN : value - wanted);
  return operator === "!=" ? values.every(holds) : values.some(holds);
}

// Return the runs that meet every term of the filter, the config keys in which words were found, and the terms' faults.
// Words are searched in the cells of the unfiltered table.
function filterRuns(table) {
  const searched = shownKeys(table.keys, table.rows);
  const terms = byId("filter").value.toLowerCase().replace(/\s*([<>!=]+)\s*/g, "$1").split(/\s+/).filter(Boolean);
  const [found, faults] = [new Set(), []];
  let matching = table.preferred;
  for (const term of terms) {
    const [, name, operator, wanted] = CONDITION.exec(term) ?? [];
    const named = operator ? valuesNamed(table, name) : [];
    const has = (value) => lower(cellText(value)).includes(term);
    const keysWith = table.rows.map((row) => table.keys.filter((_, i) => searched[i] && has(row.values[i])));
    const hasWord = table.rows.map((row, run) => keysWith[run].length > 0 || COLUMNS.some(([, key]) => has(row[key])));
    if (!operator || (!named.flat().length && hasWord.includes(true))) { // a run may be named lr=0.1
      matching = matching.filter((run) => hasWord[run]);
      for (const key of keysWith.flat()) found.add(key);
      continue;
    }
    const fault = faultOf(name, operator, wanted, named.flat());
    if (fault) faults.push(fault);
    matching = fault ? [] : matching.filter((run) => meets(named[run], operator, wanted));
  }
  return { matching, found, faults };
}
