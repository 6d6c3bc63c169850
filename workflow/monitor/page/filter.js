"use strict";
// The filter of the table of runs: words, and conditions such as lr<0.01. Depends on runs.js.

const OPERATORS = { "=": (d) => d === 0, "!=": (d) => d !== 0, "<": (d) => d < 0, "<=": (d) => d <= 0, ">": (d) => d > 0, ">=": (d) => d >= 0 };

// Return the names and values of a run's columns and of all its config keys, in lower case.
function fieldsOf(row, { keys, common }) {
  return [
    ...COLUMNS.flatMap(([title, key]) => [[key, row[key]], [title.replaceAll(" ", "_"), row[key]]]),
    ["loss", row.best],
    ...keys.map((key, i) => [key, row.values[i]]),
    ...Object.entries(common),
  ].map((pair) => pair.map((part) => String(part ?? "").toLowerCase()));
}

function meets([key, value], operator, wanted) {
  if (value === "") return operator === "!=";
  const number = key.endsWith("in_range") ? parseFloat(value) : value; // as in "7, then diverges"
  return OPERATORS[operator](value === wanted ? 0 : number - wanted);
}

// Return the runs that meet every term of the filter, and the keys in it that no run has.
function filterRuns(table) {
  const fields = table.rows.map((row) => fieldsOf(row, table));
  const terms = byId("filter").value.toLowerCase().replace(/\s*([<>!]?=|[<>])\s*/g, "$1").split(/\s+/);
  const unknown = [];
  let matching = table.preferred;
  for (const term of terms) {
    const [, name, operator, wanted] = /^([^<>!=]+)([<>!]?=|[<>])(.+)$/.exec(term) ?? [];
    const isNamed = ([key]) => `.${key}`.endsWith(`.${name}`);
    if (operator && fields[0].some(isNamed)) {
      const isScore = ([key]) => key === name; // which takes precedence over the end of a config key
      const chosen = fields[0].some(isScore) ? isScore : isNamed;
      matching = matching.filter((run) => fields[run].filter(chosen).some((field) => meets(field, operator, wanted)));
    } else {
      const hasWord = fields.map((own) => own.some(([, value]) => value.includes(term))); // a run may be named lr=0.1
      if (operator && !hasWord.includes(true)) unknown.push(name);
      matching = matching.filter((run) => hasWord[run]);
    }
  }
  return { matching, unknown };
}
