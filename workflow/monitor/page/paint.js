"use strict";
// Draw images and export charts as files. Depends on page.js.

const SEQUENTIAL = [[13, 8, 60], [84, 15, 109], [158, 41, 99], [219, 80, 69], [249, 150, 34], [252, 230, 130]];
const DIVERGING = [[20, 70, 160], [110, 165, 215], [245, 245, 245], [230, 140, 100], [165, 25, 35]];
const BLANK = 255; // in an image with gaps, the level of a pixel without a value
const THIN = 60; // a narrower image is stretched to this many pixels
const TALL = 340; // greatest height of an image in pixels
const TOP_TALL = 170; // the same on the first screen
const MARGINS = 44; // pixels above and below it

function tint(stops, share) {
  const at = Math.min(Math.max(share, 0), 1) * (stops.length - 1);
  const i = Math.min(Math.floor(at), stops.length - 2);
  return stops[i].map((from, channel) => from + (at - i) * (stops[i + 1][channel] - from));
}

// Return the ends of an image's colour bar. A field's truth, prediction and error share a `scale`.
function limits({ low, high, scale, panel }) {
  const most = Math.max(-low, high);
  return panel === "error" && most && byId("magnify").checked ? [-most, most] : scale ?? [low, high];
}

// Return the colours of 256 values from `first` to `last`.
function colours(picture, first, last) {
  const [low, high] = limits(picture);
  const most = Math.max(-low, high);
  const power = picture.unit === "% of particles" ? 0.35 : 1; // cold beams would hide all else
  return Array.from({ length: 256 }, (_, i) => {
    const value = first + (last - first) * i / 255;
    if (picture.scale) return tint(DIVERGING, (value - low) / (high - low) || 0);
    return low < 0 && high > 0 ? tint(DIVERGING, (value + most) / (2 * most)) : tint(SEQUENTIAL, (i / 255) ** power);
  });
}

function bitmap(picture, table) {
  const [rows, columns] = picture.pixels;
  const canvas = Object.assign(document.createElement("canvas"), { width: columns, height: rows });
  const image = new ImageData(columns, rows);
  const steps = atob(picture.base64);
  for (let i = 0; i < steps.length; i++) {
    if (picture.gaps && steps.charCodeAt(i) === BLANK) continue;
    const row = rows - 1 - Math.floor(i / columns); // row 0 is at the bottom
    image.data.set([...table[steps.charCodeAt(i)], 255], 4 * (row * columns + i % columns));
  }
  canvas.getContext("2d").putImageData(image, 0, 0);
  return canvas;
}

function paint(payload, width, tallest) {
  const { picture } = payload;
  const [across, from, to] = picture.x;
  const [up, bottom, top] = picture.y;
  const [least, most] = limits(picture);
  const [xs, ys, levels] = [[from, to], [bottom, top], [least, most]].map((ends) => distinct(ends));
  const left = widest(ys) + 26;
  const room = { left, top: 8, wide: width - left - widest(levels) - 34, high: tallest };
  const cells = across.includes("cells");
  const scale = Math.min(room.wide / (to - from), room.high / (top - bottom));
  const wide = cells ? Math.max(THIN, scale * (to - from)) : Math.min(room.wide, 1.4 * room.high);
  const high = cells ? Math.max(THIN, scale * (top - bottom)) : Math.min(room.high, wide);
  const height = Math.ceil(Math.max(high + MARGINS, widest([up]) + 4));
  const ratio = devicePixelRatio || 1;
  const canvas = Object.assign(document.createElement("canvas"), { width: width * ratio, height: height * ratio });
  canvas.style.width = `${width}px`;
  canvas.style.height = `${height}px`;
  const pen = canvas.getContext("2d");
  pen.scale(ratio, ratio);
  pen.imageSmoothingEnabled = false;
  pen.drawImage(bitmap(picture, colours(picture, picture.low, picture.high)), room.left, room.top, wide, high);
  pen.strokeStyle = colour("--line");
  pen.strokeRect(room.left, room.top, wide, high);
  pen.fillStyle = colour("--soft");
  pen.font = FONT;
  const write = (text, x, y, align, limit = width) => { pen.textAlign = align; pen.fillText(text, x, y, limit); };
  const centre = (text, wanted, size) => { // as near to `wanted` as it fits
    const half = Math.min(size, widest([text]) + 2) / 2;
    return Math.min(Math.max(wanted, half), size - half);
  };
  const under = room.top + high;
  const overhang = Math.max(0, widest([xs.join("  ")]) - wide) / 2;
  write(xs[0], room.left - overhang, under + 14, "left");
  write(xs[1], room.left + wide + overhang, under + 14, "right");
  write(across, centre(across, room.left + wide / 2, width), under + 29, "center");
  write(ys[0], room.left - 5, under, "right");
  write(ys[1], room.left - 5, room.top + 10, "right");
  pen.save();
  pen.translate(14, centre(up, room.top + high / 2, height));
  pen.rotate(-Math.PI / 2);
  write(up, 0, 0, "center", height);
  pen.restore();
  const bar = room.left + wide + 14;
  colours(picture, least, most).forEach((rgb, i) => {
    pen.fillStyle = `rgb(${rgb})`;
    pen.fillRect(bar, under - (i + 1) * high / 256, 12, high / 256 + 0.6);
  });
  pen.fillStyle = colour("--soft");
  write(levels[1], bar + 17, room.top + 10, "left");
  write(levels[0], bar + 17, under, "left");
  return canvas;
}

// ---------------------------------------------------------------- export

function save(name, address) {
  const link = make("a");
  link.href = address;
  link.download = name;
  document.body.append(link);
  link.click();
  link.remove();
}

// Break a text into lines of at most `width` pixels.
function wrapped(pen, text, width) {
  const lines = [];
  for (const word of text.split(" ").filter(Boolean)) {
    const fits = lines.length && pen.measureText(`${lines.at(-1)} ${word}`).width <= width;
    lines.push(fits ? `${lines.pop()} ${word}` : word);
  }
  return lines;
}

// Save a chart as displayed, with its title and legend.
function asPicture(chart) {
  const image = chart.plot.querySelector("img");
  if (image) save(`${chart.name.replace("/", "-")}.png`, image.src);
  const drawing = chart.plot.querySelector("canvas");
  if (!drawing) return;
  const ratio = devicePixelRatio || 1;
  const names = chart.uplot?.series.slice(1).filter(({ show }) => show).map((series) => [series.label, series._stroke ?? series.stroke(), series.dash ?? []]) ?? [];
  const legend = chart.bars || !chart.lanes ? names : [];
  const canvas = Object.assign(document.createElement("canvas"), { width: drawing.width + 16 * ratio });
  const pen = canvas.getContext("2d");
  pen.font = `${12 * ratio}px system-ui, sans-serif`;
  const places = [];
  let [x, line] = [8 * ratio, 0];
  for (const [label] of legend) {
    const wide = pen.measureText(label).width + 44 * ratio;
    if (x + wide > canvas.width && x > 8 * ratio) [x, line] = [8 * ratio, line + 1];
    places.push([x, line]);
    x += wide;
  }
  const notes = wrapped(pen, chart.note.textContent, drawing.width);
  const head = (26 + 16 * notes.length) * ratio;
  canvas.height = head + drawing.height + (legend.length ? (line + 1) * 18 + 6 : 6) * ratio;
  pen.fillStyle = colour("--panel");
  pen.fillRect(0, 0, canvas.width, canvas.height);
  pen.drawImage(drawing, 8 * ratio, head);
  pen.fillStyle = colour("--ink");
  pen.font = `600 ${13 * ratio}px system-ui, sans-serif`;
  pen.fillText(chart.title.textContent, 8 * ratio, 17 * ratio, drawing.width);
  pen.font = `${12 * ratio}px system-ui, sans-serif`;
  pen.fillStyle = colour("--soft");
  notes.forEach((note, i) => pen.fillText(note, 8 * ratio, (34 + 16 * i) * ratio, drawing.width));
  legend.forEach(([label, stroke, dash], i) => {
    const [left, row] = places[i];
    const y = head + drawing.height + (13 + 18 * row) * ratio;
    Object.assign(pen, { strokeStyle: stroke, lineWidth: 3 * ratio }).setLineDash(dash);
    pen.stroke(new Path2D(`M${left} ${y - 4 * ratio}h${26 * ratio}`));
    pen.fillStyle = colour("--ink");
    pen.fillText(label, left + 30 * ratio, y, drawing.width - 30 * ratio);
  });
  save(`${chart.name.replace("/", "-")}.png`, canvas.toDataURL("image/png"));
}

// Save all points of the curves on display, or the pixels of the image.
function asTable(chart) {
  const hidden = chart.uplot?.series.filter(({ show }) => !show) ?? [];
  const asked = { ...chart.query, ...whose(), hide: hidden.map(({ curve }) => curve).join("\n") };
  save(`${chart.name.replace("/", "-")}.csv`, `csv?${new URLSearchParams(asked)}`);
}
