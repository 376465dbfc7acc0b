// Draws the charts of the whole cluster. The daemon sends each curve as lines, with a gap between any two of them.

import { age, element, follow, short, size, utc } from "./parts.js";

const REFRESH_MS = 5000;
const HEIGHT_PX = 168;
const MARGIN_PX = { top: 8, right: 4, bottom: 30, left: 68 };
const MARK_PX = 5;
// The space that a label of the time axis needs.
const TICK_PX = 64;
// A pointer finds a sample or a problem within this distance.
const REACH_PX = 6;
const PROBLEMS_LISTED = 5;
const [MINUTE, HOUR, DAY] = [60, 3600, 86400];
const TICKS_S = [MINUTE, 2 * MINUTE, 5 * MINUTE, 10 * MINUTE, 15 * MINUTE, 30 * MINUTE, HOUR, 2 * HOUR, 3 * HOUR, 6 * HOUR, 12 * HOUR, DAY, 2 * DAY, 7 * DAY, 14 * DAY];
// A young cluster shows only the time that it has samples for, but at least this.
const SPAN_MIN_S = 3 * MINUTE;
const SPAN_NAMES = { [HOUR]: "hour", [DAY]: "24 hours", [30 * DAY]: "30 days" };

let data = null;
// The chart under the pointer, and the pointer's distance from its left edge.
let pointer = null;

function shape(tag, attributes, children = []) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...[children].flat());
  return made;
}

const rate = (bytes) => `${size(bytes)}/s`;
const latency = (us) => (us >= 1e6 ? `${short(us / 1e6)} s` : `${short(us / 1e3)} ms`);
const clock = (s) => utc(1000 * s).slice(11, 16);
const date = (s) => new Date(1000 * s).toLocaleDateString("en", { month: "short", day: "numeric", timeZone: "UTC" });
const moment = (s) => `${date(s)}, ${utc(1000 * s).slice(11)} UTC`;

// An axis has its ticks, and gives each value a share of the height.
function byteAxis(values) {
  const most = Math.max(...values, 4096);
  const unit = 1024 ** Math.floor(Math.log2(most / 4) / 10);
  const step = unit * [1, 2, 5, 10, 20, 50, 100, 256, 512, 1024].find((factor) => 4 * factor * unit >= most);
  const steps = Math.ceil(most / step);
  return { ticks: Array.from({ length: steps + 1 }, (_, i) => i * step), share: (value) => value / (steps * step) };
}

// A failover takes a thousand times longer than a flush, and a linear axis would show only that.
function logarithmicAxis(values) {
  const powers = values.length ? values.map((value) => Math.log10(Math.max(value, 1))) : [3];
  const low = Math.floor(Math.min(...powers));
  const high = Math.max(Math.ceil(Math.max(...powers)), low + 2);
  const ticks = Array.from({ length: high - low + 1 }, (_, i) => 10 ** (low + i));
  return { ticks, share: (value) => (Math.log10(Math.max(value, 1)) - low) / (high - low) };
}

// Takes one figure of each sample. A sample without that figure is a gap too.
function curve(name, lines, figure) {
  const parts = [];
  for (const line of lines) {
    parts.push([]);
    for (const [time, sample] of line) {
      if (figure(sample) === null) parts.push([]);
      else parts.at(-1).push([time, figure(sample)]);
    }
  }
  return { name, lines: parts.filter((part) => part.length) };
}

function describe({ problem: { code, subject } }) {
  const names = [subject.disk && `d${subject.disk}`, ...(subject.nodes ?? []), subject.fs, subject.service].filter(Boolean);
  return [element("code", code), names.length ? ` ${names.join(", ")}` : ""];
}

const levelOf = ({ problem }) => (problem.level === "warning" ? "warning" : "bad");
const endOf = (span) => span.ended_s ?? data.now_s;

function timeTicks(from, width) {
  const step = TICKS_S.find((seconds) => (seconds / (data.now_s - from)) * width >= TICK_PX) ?? TICKS_S.at(-1);
  const ticks = [];
  for (let time = Math.ceil(from / step) * step; time <= data.now_s; time += step) ticks.push([time, time % DAY ? clock(time) : date(time)]);
  return ticks;
}

function drawChart(id, { curves, spanS, axisOf, format, isFilled, empty }) {
  const figure = document.getElementById(id);
  const plot = figure.querySelector(".plot");
  const [left, right, top, bottom] = [MARGIN_PX.left, plot.clientWidth - MARGIN_PX.right, MARGIN_PX.top, HEIGHT_PX - MARGIN_PX.bottom];
  const points = curves.flatMap(({ lines }) => lines.flat());
  const from = data.now_s - spanS;
  const axis = axisOf(points.map(([, value]) => value));
  const x = (time) => left + ((Math.max(time, from) - from) / spanS) * (right - left);
  const y = (value) => bottom - axis.share(value) * (bottom - top);

  const problems = data.problems.filter((span) => endOf(span) >= from && span.began_s <= data.now_s);
  // The worse marks lie on top.
  const marks = ["warning", "bad"].map((level) => {
    const boxes = problems.filter((span) => levelOf(span) === level).map((span) => [x(span.began_s), Math.max(x(endOf(span)) - x(span.began_s), 3)]);
    const band = (y, height) => boxes.map(([x, width]) => `M${x} ${y}h${width}v${height}h${-width}z`).join("");
    return shape("g", { class: level }, [
      shape("path", { class: "shade", d: band(top, bottom - top) }),
      shape("path", { class: "mark", d: band(bottom + 2, MARK_PX) }),
    ]);
  });

  const grid = axis.ticks.flatMap((value) => [
    shape("path", { class: "grid", d: `M${left} ${Math.round(y(value)) + 0.5}H${right}` }),
    shape("text", { x: left - 8, y: y(value) + 4, "text-anchor": "end" }, points.length ? format(value) : ""),
  ]);
  const times = timeTicks(from, right - left).filter(([time]) => x(time) < right - TICK_PX / 4)
    .map(([time, text]) => shape("text", { x: x(time), y: HEIGHT_PX - 6, "text-anchor": "middle" }, text));

  const path = (line) => `M${line.map(([time, value]) => `${x(time).toFixed(1)} ${y(value).toFixed(1)}`).join("L")}`;
  const area = (line) => `${path(line)}V${bottom}H${x(line[0][0]).toFixed(1)}z`;
  const drawn = curves.map(({ lines }, i) => shape("g", { class: `curve${i}` }, [
    shape("path", { class: "area", d: isFilled ? lines.map(area).join("") : "" }),
    // The round end of an empty stroke shows a sample that stands alone.
    shape("path", { class: lines.flat().length > (right - left) / 2 ? "line dense" : "line", d: lines.map((line) => `${path(line)}h0`).join("") }),
  ])).reverse();

  // The legend has the figures under the pointer, or else the newest ones.
  const at = pointer?.id === id ? Math.min(Math.max(pointer.x, left), right) : null;
  const distance = ([time]) => Math.abs(x(time) - (at ?? right));
  const covers = (line) => x(line[0][0]) - REACH_PX <= at && at <= x(line.at(-1)[0]) + REACH_PX;
  const nearest = (line) => line?.reduce((best, point) => (distance(point) < distance(best) ? point : best));
  const newest = (point) => (point && data.now_s - point[0] <= Math.max(MINUTE, spanS / 100) ? point : undefined);
  const chosen = curves.map(({ lines }) => (at === null ? newest(lines.at(-1)?.at(-1)) : nearest(lines.find(covers))));
  const cursor = at === null ? [] : [
    shape("path", { class: "cursor", d: `M${at} ${top}V${bottom}` }),
    ...chosen.flatMap((point, i) => (point ? [shape("circle", { class: `curve${i}`, cx: x(point[0]), cy: y(point[1]), r: 3.5 })] : [])),
  ];
  const legend = curves.map(({ name, pace }, i) => {
    const value = element("b", chosen[i] ? format(chosen[i][1]) : "–");
    return element("span", [`${name} `, value, pace ? ` +${size(pace)} a day` : ""], { className: `key curve${i}` });
  });
  figure.querySelector(".legend").replaceChildren(...legend);

  const note = points.length ? [] : [shape("text", { x: (left + right) / 2, y: top + (bottom - top) / 2.5, "text-anchor": "middle" }, empty)];
  const summary = `${figure.querySelector("h3").textContent}: ${legend.map((key) => key.textContent).join(", ")}`;
  const canvas = plot.querySelector("svg");
  canvas.setAttribute("aria-label", summary);
  canvas.replaceChildren(...marks, ...grid, ...times, ...drawn, ...cursor, ...note);

  const pointed = chosen.find(Boolean)?.[0] ?? from + ((at - left) / (right - left)) * spanS;
  const lasting = problems.filter((span) => x(span.began_s) - REACH_PX <= at && at <= x(endOf(span)) + REACH_PX);
  const codes = [...new Set(lasting.map(({ problem }) => problem.code))];
  figure.querySelector(".when").textContent = at === null ? `last ${SPAN_NAMES[spanS] ?? age(spanS)}` : [moment(pointed), ...codes].join(" · ");
}

function listProblems() {
  const row = (span) => {
    const duration = span.ended_s === null ? "still lasts" : `for ${age(span.ended_s - span.began_s)}`;
    const when = element("span", ` ${date(span.began_s)}, ${clock(span.began_s)} UTC, ${duration}`, { className: "dim" });
    return element("li", [element("span", describe(span), { className: `state ${levelOf(span)}` }), when]);
  };
  // A problem that still lasts comes first, however many have ended since it began.
  const newest = [...data.problems].reverse().sort((a, b) => (b.ended_s === null) - (a.ended_s === null)).slice(0, PROBLEMS_LISTED);
  const more = data.problems.length > newest.length ? [element("li", ["More in ", element("code", "pulsar history")], { className: "dim" })] : [];
  const [shown, fresh] = [document.getElementById("marks"), element("ul", [...newest.map(row), ...more])];
  if (shown.innerHTML !== fresh.innerHTML) shown.replaceChildren(...fresh.childNodes);
}

function spanOf(lines, fullS) {
  const oldest = Math.min(data.now_s, ...lines.map((line) => line[0][0]));
  // The samples of the month tell a young cluster from a node that was down.
  const born = Math.min(oldest, ...data.space.flatMap((fs) => fs.lines.map((line) => line[0][0])));
  const covered = data.now_s - born;
  return covered > 0.9 * fullS ? fullS : Math.max(covered, SPAN_MIN_S);
}

function draw() {
  if (!data) return;
  const isDay = document.getElementById("day").checked;
  const spanS = spanOf([...data.hour, ...data.day], isDay ? DAY : HOUR);
  const load = spanS > HOUR ? data.day : data.hour;
  const waiting = "No samples yet";
  drawChart("throughput", {
    curves: [curve("write", load, (sample) => sample.written_bytes_s), curve("read", load, (sample) => sample.read_bytes_s)],
    spanS, axisOf: byteAxis, format: rate, isFilled: true, empty: waiting,
  });
  drawChart("latency", {
    curves: [curve("median", load, (sample) => sample.fsync_median_us), curve("99 %", load, (sample) => sample.fsync_p99_us)],
    spanS, axisOf: logarithmicAxis, format: latency, empty: load.length ? "No program has called fsync" : waiting,
  });
  drawChart("used", {
    curves: data.space.map((fs) => ({ ...curve(fs.name, fs.lines, (bytes) => bytes), pace: fs.growth_bytes_per_day })),
    spanS: spanOf(data.hour, 30 * DAY), axisOf: byteAxis, format: size, isFilled: true, empty: waiting,
  });
  listProblems();
}

for (const plot of document.querySelectorAll(".plot")) {
  const point = (event) => {
    pointer = { id: plot.closest("figure").id, x: event.clientX - plot.getBoundingClientRect().left };
    draw();
  };
  plot.addEventListener("pointermove", point);
  plot.addEventListener("pointerdown", point);
  plot.addEventListener("pointerleave", (event) => {
    // A finger would hide the figures, so they stay after it has left.
    if (event.pointerType !== "touch") pointer = null;
    draw();
  });
}
document.getElementById("range").addEventListener("change", draw);
new ResizeObserver(draw).observe(document.getElementById("charts"));
follow("charts.json", REFRESH_MS, (report) => {
  data = report ?? data;
  draw();
});
