"use strict";
// The navigation bar, the folded sections and the list of problems. Depends on page.js.

const ALWAYS = ["learning", "run", "stream"]; // sections that are shown even without a chart
const UNFOLDED = ["inversion", "rollout", "fields", "phase"]; // at first: what the model has learned
const UNLINKED = ["flow", "learning"]; // they are on the first screen
const isFirstVisit = !recall("unfolded");
const links = new Map(); // section -> its link in the navigation bar

function setUpSections() {
  const unfolded = [...recall("unfolded") ?? UNFOLDED, location.hash.slice(1)];
  for (const section of document.querySelectorAll("main > *")) {
    const link = Object.assign(make("a", section.querySelector("h2").textContent), { href: `#${section.id}`, hidden: true });
    link.addEventListener("click", (event) => {
      event.preventDefault();
      section.open = true;
      section.querySelector("summary")?.focus({ preventScroll: true });
      section.style.scrollMarginTop = `${document.querySelector("header").offsetHeight + 8}px`;
      section.scrollIntoView();
    });
    section.open = unfolded.includes(section.id);
    section.addEventListener("toggle", () => {
      remember("unfolded", [...document.querySelectorAll("main > [open]")].map(({ id }) => id));
      turn();
    });
    section.querySelector(".charts")?.after(make("p", "", "note constants"));
    links.set(section, link);
  }
  document.querySelector("nav").append(...links.values());
}

function hideEmptySections() {
  for (const [section, link] of links) {
    const constants = [...drawn.values()].filter((chart) => chart.constant && section.contains(chart.figure));
    const line = section.querySelector(".constants");
    if (line) setText(line, constants.map((chart) => chart.constant).join("\n"));
    const filled = constants.length || section.querySelector("figure:not([hidden]), td, #alerts li, #flow li, #scores dt, #diagnosis > p:not(:empty)");
    section.hidden = inapplicable.includes(section.id) || !(filled || (!comparing && ALWAYS.includes(section.id)));
    link.hidden = section.hidden || UNLINKED.includes(section.id);
  }
}

// An inversion leads with the plasma whose particles it infers, and not with their phase space.
function leadWithPlasma() {
  const density = drawn.get("physics/density").figure;
  document.querySelector("#inversion > .charts").prepend(density);
  if (isFirstVisit) byId("phase").open = false;
}

function showProblems(problems) {
  const list = document.querySelector("#alerts ul");
  if (list.dataset.shown === JSON.stringify(problems)) return;
  list.dataset.shown = JSON.stringify(problems);
  list.replaceChildren(...problems.map(([kind, text]) => {
    const item = make("li");
    item.append(make("b", kind, kind), make("span", text));
    return item;
  }));
  const counts = ["fault", "warning"].map((kind) => [kind, problems.filter(([own]) => own === kind).length]).filter(([, n]) => n);
  Object.assign(links.get(byId("alerts")), {
    textContent: counts.map(([kind, n]) => `${n} ${kind}${n > 1 ? "s" : ""}`).join(", "),
    className: counts[0]?.[0] ?? "",
  });
}
