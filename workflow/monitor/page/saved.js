"use strict";
// Answer the page's requests from the data in a file that `billow report` has saved.

const saved = JSON.parse(document.getElementById("saved")?.textContent ?? "null"); // null under a server

function savedAnswer(path, values) {
  if (path === "news") return { ...saved.news, notes: saved.news.notes.filter(({ n }) => n > values.since) };
  const fits = ([setting]) => Object.entries(setting).every(([key, value]) => String(values[key]) === value);
  return saved.charts[values.name].findLast(fits)[1]; // later views have more settings
}
