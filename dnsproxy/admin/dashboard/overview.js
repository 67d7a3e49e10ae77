// The state of the firewall, the charts, and the day's totals.

// -- the state, in the words of `dnsproxy status` -----------------------------------------------------------

const ICON = '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16"><circle cx="8" cy="8" r="6" fill="tone"/></svg>';

// The headline already tells of the firewall, except that "sets only" does not show that no rule restricts the clients.
const addsToHeadline = ({subject, code, severity}) => subject !== "firewall" || (code === "sets-unused" && severity === "critical");

function showState({word, meaning, tone = ""}, findings = []) {
  const formerText = $("state").textContent;
  document.documentElement.dataset.tone = tone;
  setText($("word"), word);
  // The name of a setting keeps its spelling.
  setProse($("meaning"), meaning.replace(/^[a-z](?!\w*\.\w)/, letter => letter.toUpperCase()));
  const shown = findings.filter(each => each.severity !== "note" && addsToHeadline(each));
  show("problems", shown.map(each => ({key: each.message, text: problemText(each), data: {severity: each.severity}})));
  if ($("state").textContent !== formerText) floatStateIfCutOff();
  $("icon").href = `data:image/svg+xml,${encodeURIComponent(ICON.replace("tone", getComputedStyle($("dot")).backgroundColor))}`;
  document.title = `${word} · dnsproxy`;
}

// A message may have its fix already. A long command stands below it, in the lines that `dnsproxy status` prints.
function problemText({message, fix, lines}) {
  if (lines?.length && message.endsWith(fix)) return [message.slice(0, -fix.length).trimEnd(), ...lines].join("\n");
  if (message.includes(fix)) return message;
  return lines?.length ? [`${message}. Fix:`, ...lines].join("\n") : `${message}. Fix: ${fix}`;
}

function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function showUpstreams({upstreams}) {
  show("upstreams", upstreams.map(({server, usable, health, failures}) => ({
    key: server, name: server.replace(/:53$/, ""), data: {well: usable},
    state: {ok: "responding", failing: `not responding (${count(failures, "failure", "failures")})`}[health] ?? health,
  })));
}

// -- charts -------------------------------------------------------------------------------------------------

const samples = [];  // {time, queries, denied, latency, cached, held, elements}
let minutes = [];    // the same from the daemon, for each minute of the last day
let before = null;   // the state at the last sample
let waits = [];      // milliseconds of the answers since then

const CHARTS = {
  queries: ["Queries", "per second"],
  latency: ["Response time", "ms, 95th percentile"],
  cached: ["From the cache", "%"],
  held: ["Held for the firewall", "answers per second"],
  elements: ["Open in the firewall", "entries"],
};

function sample({queries, sets}) {
  const time = Date.now(), seconds = before && (time - before.time) / 1000;
  const now = {time, queries: queries.queries, denied: queries.denied, held: sets.holds, misses: queries.misses,
    hits: queries.hits + queries.stale};
  if (before && now.queries >= before.queries && seconds < 4 * PERIOD / 1000) {
    const grown = key => now[key] - before[key], looked = grown("hits") + grown("misses");
    samples.push({
      time, queries: grown("queries") / seconds, denied: grown("denied") / seconds, held: grown("held") / seconds,
      latency: waits.length ? waits.sort((a, b) => a - b)[Math.floor(0.95 * waits.length)] : null,
      cached: looked ? 100 * grown("hits") / looked : null, elements: sets.applied,
    });
    while (samples[0].time < time - WINDOW) samples.shift();
    waits = [];
  }
  before = now;
  drawAll();
}

// Return the samples of the chosen range. Bursts of two seconds would dwarf the means of minutes, so the two do not mix.
function series() {
  const range = 60_000 * $("ranges").querySelector("[aria-pressed=true]").value;
  const past = minutes.filter(minute => minute.time > Date.now() - range);
  return range > WINDOW && past.length > 1 ? past : samples;
}

function scale(shown) {
  if (shown.length < 2) return {};
  const first = shown[0].time, last = shown.at(-1).time, format = shown === samples ? clock : hours;
  return {from: format.format(first), middle: format.format((first + last) / 2), to: "now"};
}

function chooseRange({target}) {
  if (!target.value) return;
  for (const button of $("ranges").children) button.ariaPressed = button === target;
  drawAll();
}

function drawAll() {
  const shown = series();
  for (const [key, [title, unit]] of Object.entries(CHARTS)) {
    const value = [...minutes.filter(minute => minute.time > Date.now() - WINDOW), ...samples].findLast(each => each[key] !== null)?.[key];
    let element = $("charts").querySelector(`[data-key=${key}]`);
    if (!element) $("charts").append(element = $("chart-row").content.firstElementChild.cloneNode(true));
    const denied = samples.at(-1)?.denied;
    fill(element, {key, title, ...scale(shown), value: value === undefined ? "–" : key === "latency" && value < 1 ? "< 1" : round(value),
      unit: key === "queries" && denied ? `${unit}, ${round(denied)} refused` : unit});
    const top = 1.15 * Math.max(key === "cached" ? 87 : 1, ...shown.map(each => each[key] ?? 0));
    const [area, line, second] = element.querySelectorAll("path"), drawn = curves(shown, key, top);
    line.setAttribute("d", drawn.join(""));
    area.setAttribute("d", drawn.map(curve => `${curve}V38H${curve.slice(1, curve.indexOf(","))}Z`).join(""));
    second.setAttribute("d", key === "queries" ? curves(shown, "denied", top).join("") : "");
  }
}

// Return lines through the samples, from the first at the left edge to the present at the right. There is a gap
// between two lines where the daemon did not run.
function curves(samples, key, top) {
  const first = samples[0]?.time, wide = samples.at(-1)?.time - first, lines = [];
  samples.forEach((sample, at) => {
    if (at === 0 || sample.time - samples[at - 1].time > GAP) lines.push([]);
    if (sample[key] === null) return;
    lines.at(-1).push(`${(300 * (sample.time - first) / wide).toFixed(1)},${(38 - 38 * sample[key] / top).toFixed(1)}`);
  });
  return lines.filter(points => points.length > 1).map(points => `M${points.join("L")}`);
}

// -- the day's totals ---------------------------------------------------------------------------------------

let totals = null;

function showTotals() {
  if (!totals) return;
  const {queries, refused, cached} = totals;
  fill($("totals"), {queries: round(queries), refused: round(refused), cached: `${Math.round(cached ?? 0)} %`});
  for (const section of ["top-allowed", "top-refused"]) {
    const found = totals[section].filter(({name}) => wanted(name)), more = $(section).querySelector("button");
    $(section).hidden = !found.length;
    more.hidden = found.length <= TOP;
    setText(more, more.ariaExpanded === "true" ? "Less" : "More");
    const shown = more.ariaExpanded === "true" ? found : found.slice(0, TOP);
    show(section, shown.map(({name, queries}) => ({key: name, name: plain(name), queries: round(queries)})));
  }
}

function toggleTop({target}) {
  target.ariaExpanded = target.ariaExpanded !== "true";
  showTotals();
}
