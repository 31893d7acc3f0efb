"use strict";

const ROOT = document.documentElement.dataset.root;  // A proxy may serve the console under a path prefix.
const OLD_MS = 8000, AGAIN_MS = 3000, POINTS_MAX = 600, GAP_S = 10, DAY_S = 86400;

// -- Patch the page in place with new markup, so that unchanged nodes keep their focus and selection.

function renew(old, now) {
  if (old.isEqualNode(now)) return;
  if (old.nodeName !== now.nodeName) return old.replaceWith(now);
  if (old.nodeType === Node.TEXT_NODE) return void (old.data = now.data);
  for (const { name } of [...old.attributes]) if (!now.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of now.attributes) old.setAttribute(name, value);
  renewWithin(old, now);
}

function renewWithin(old, now) {
  const before = [...old.childNodes], after = [...now.childNodes];
  after.forEach((node, at) => (at < before.length ? renew(before[at], node) : old.append(node)));
  before.slice(after.length).forEach((node) => node.remove());
}

// -- Plots. A null value is a gap, where a process was unresponsive.

const plots = [];
const style = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
const short = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 2 });
const exact = new Intl.NumberFormat("en", { maximumFractionDigits: 2 });

// Format an axis label in UTC. A plot that spans several days shows dates instead of times.
function when(seconds, span) {
  const text = new Date(seconds * 1000).toISOString();
  return span > 2 * DAY_S ? text.slice(0, 10) : span > 600 ? text.slice(11, 16) : text.slice(11, 19);
}

function draw(figure, data) {
  const { lines, unit, step, told } = figure.dataset, names = JSON.parse(lines), said = document.createElement("output");
  const texts = told && JSON.parse(told);  // Amounts come as text, because JavaScript numbers would round them.
  const axis = { stroke: style("--dim"), grid: { stroke: style("--rule"), width: 1 }, ticks: { show: false } };
  const paths = step === undefined ? undefined : uPlot.paths.stepped({ align: 1 });
  const tell = ({ cursor: { idx }, data: [times, ...values] }) => {
    said.textContent = times[idx] === undefined ? "" : [
      new Date(times[idx] * 1000).toISOString().slice(step === undefined ? 11 : 0, 19).replace("T", " "),
      ...names.map((name, line) => `${name} ${texts ? texts[idx] : values[line][idx] === null ? "no data" : exact.format(values[line][idx]) + unit}`),
    ].join("   ");
  };
  const plot = new uPlot({
    width: figure.clientWidth - 30,
    height: 170,
    legend: { show: false },
    cursor: { y: false, drag: { x: false } },
    tzDate: (time) => uPlot.tzDate(new Date(time * 1000), "Etc/UTC"),
    scales: { y: step === undefined ? { range: (_, __, most) => [0, (most || 1) * 1.15] } : {} },
    axes: [{ ...axis, size: 28, space: 90, values: (plot, ticks) => ticks.map((tick) => when(tick, plot.scales.x.max - plot.scales.x.min)) }, { ...axis, size: 52, values: (_, ticks) => ticks.map((tick) => (Math.abs(tick) < 1e5 ? exact : short).format(tick)) }],
    series: [{}, ...names.map((label, line) => ({ label, stroke: style(`--line-${line + 1}`), width: 2, paths, points: { show: false } }))],
    hooks: { setCursor: [tell] },
  }, data, figure);
  figure.append(said);
  plots.push({ figure, plot });
  return plot;
}

function redraw() {
  for (const { figure, plot } of plots.splice(0)) {
    const data = plot.data;
    plot.destroy();
    figure.querySelector("output").remove();
    draw(figure, data);
  }
}

function follow(figure, points) {
  const name = figure.dataset.plot, data = [[], ...JSON.parse(figure.dataset.lines).map(() => [])];
  const add = (point) => {
    const last = data[0].at(-1);
    if (point.at_s < last - GAP_S) return void (data.forEach((line) => (line.length = 0)), add(point));  // The clock was set back.
    if (point.at_s <= last) return;
    if (point.at_s - last > GAP_S) data.forEach((line, at) => line.push(at ? null : last + 1));
    data.forEach((line, at) => line.push(at ? point[name][at - 1] ?? null : point.at_s));
    if (data[0].length > POINTS_MAX) data.forEach((line) => line.shift());
  };
  points.forEach(add);
  draw(figure, data);
  return (point) => {
    add(point);
    plots.find((one) => one.figure === figure).plot.setData(data);
  };
}

// -- All tabs share one event stream, because a browser opens at most six connections per host.

const followers = [];
const news = new BroadcastChannel("posting-engine-console");
let heard = Date.now();

function show({ parts, point }, at = Date.now()) {
  heard = at;
  for (const [id, markup] of Object.entries(parts)) {
    const place = document.getElementById(id);
    if (place) renewWithin(place, new DOMParser().parseFromString(markup.replaceAll('="/', `="${ROOT}`), "text/html").body);
  }
  if (point) followers.forEach((add) => add(point));
  const wrong = document.querySelector("#strip .bad") ? "! " : "";  // Makes a problem visible in the tab bar.
  document.title = wrong + document.title.replace(/^! /, "");
}

function listen() {
  const stream = new EventSource(`${ROOT}events`);
  stream.onmessage = ({ data }) => {
    const told = JSON.parse(data);
    news.postMessage(told);
    show(told);
  };
  stream.onerror = () => {  // Browsers reconnect after a network error, but not after an HTTP error.
    if (stream.readyState === EventSource.CLOSED) setTimeout(listen, AGAIN_MS);
  };
  return new Promise(() => {});
}

async function now() {  // Retries, because the console may be restarting.
  for (;;) {
    const asked = Date.now(), answer = await fetch(`${ROOT}now`).catch(() => null);
    if (answer?.ok) return { ...(await answer.json()), asked };
    await new Promise((again) => setTimeout(again, AGAIN_MS));
  }
}

async function start() {
  document.querySelectorAll("figure[data-points]").forEach((figure) => draw(figure, JSON.parse(figure.dataset.points)));
  news.onmessage = ({ data }) => show(data);
  const { parts, points, asked } = await now();
  document.querySelectorAll("figure[data-plot]").forEach((figure) => followers.push(follow(figure, points)));
  show({ parts }, asked);  // Use the request's time, because a slow response may already be stale.
  if (navigator.locks) navigator.locks.request("posting-engine-console", listen);
  else listen();
}

setInterval(() => (document.getElementById("old").hidden = Date.now() - heard < OLD_MS), 1000);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", redraw);
addEventListener("resize", () => plots.forEach(({ figure, plot }) => plot.setSize({ width: figure.clientWidth - 30, height: 170 })));
addEventListener("keydown", (event) => {
  const search = document.querySelector("input[type=search]");
  if (event.key !== "/" || !search || event.target.matches("input")) return;
  event.preventDefault();
  search.select();
});
start();
