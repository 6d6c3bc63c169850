"use strict";
// Keep what the user has chosen when the tab comes back to a page, or reloads it as on a resume.

const CHOICES = location.pathname + location.search; // the key in the tab's storage

function recall(name) {
  try {
    return JSON.parse(sessionStorage.getItem(`${CHOICES} ${name}`));
  } catch {
    return null; // the browser forbids storage
  }
}

function remember(name, value) {
  try {
    sessionStorage.setItem(`${CHOICES} ${name}`, JSON.stringify(value));
  } catch { /* the choice lasts as long as this page */ }
}

function setUpChoices() {
  for (const control of document.querySelectorAll(".controls select, #magnify, #filter")) {
    const property = control.type === "checkbox" ? "checked" : "value";
    control[property] = recall(control.id) ?? control[property];
    control.addEventListener("input", () => remember(control.id, control[property]));
  }
}
