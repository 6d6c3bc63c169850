"use strict";
// The top of the page: progress, verdict and pipeline, and the player of a rollout. Depends on page.js.

const FRAME_MS = 250; // of a rollout that is played
let horizons = []; // the model steps of its frames
let playing = 0; // the timer

function showProgress(news) {
  const { steps, rate, verdict, tone } = news.headline;
  const parts = [steps && `${steps.toLocaleString("en")} step${steps === 1 ? "" : "s"}`, rate && `${rate} steps/s`, news.remaining && `${news.remaining} left`];
  setText(byId("progress"), parts.filter(Boolean).join(" · "));
  setText(byId("verdict"), verdict);
  byId("verdict").className = tone;
}

function showFlow(parts) {
  const list = document.querySelector("#flow ol");
  if (list.dataset.shown === JSON.stringify(parts)) return;
  list.dataset.shown = JSON.stringify(parts);
  list.replaceChildren(...parts.map(({ name, rate, detail, bottleneck, members }) => {
    const item = make("li", "", bottleneck ? "bottleneck" : "");
    const head = make("div");
    head.append(make("b", name), " ", make("span", rate, "number"));
    const below = make("div", detail, "note");
    below.append(...members.map(([label, state]) => make("span", `${label} ${state}`, "member")));
    item.append(...(bottleneck ? [make("em", "bottleneck")] : []), head, below);
    return item;
  }));
}

// Return the model step to show, or null for the last one.
function horizon() {
  const slider = byId("horizon");
  return slider.value === slider.max ? null : horizons[slider.value];
}

function showFrames(frames) {
  const slider = byId("horizon");
  const atEnd = slider.value === slider.max;
  horizons = frames;
  slider.max = frames.length - 1;
  if (atEnd) slider.value = slider.max;
  byId("player").hidden = frames.length < 2;
  setText(byId("played"), `model step ${frames[slider.value]} of ${frames.at(-1)}`);
}

function stopPlaying() {
  clearInterval(playing);
  playing = 0;
  byId("play").textContent = "Play";
}

function play() {
  if (playing) return stopPlaying();
  const slider = byId("horizon");
  if (slider.value === slider.max) slider.value = 0;
  byId("play").textContent = "Pause";
  playing = setInterval(() => {
    if (asking) return; // the last frame is not drawn yet
    slider.stepUp();
    if (slider.value === slider.max) stopPlaying();
    turn();
  }, FRAME_MS);
  return turn();
}

function setUpPlayer() {
  byId("play").addEventListener("click", play);
  byId("horizon").addEventListener("input", () => { stopPlaying(); turn(); });
}
