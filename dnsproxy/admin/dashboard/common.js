// Constants, requests to the daemon, and lists. All scripts share one scope; page.py has their order.

"use strict";

const WINDOW = 300_000;  // milliseconds for which the page keeps samples of its own
const PERIOD = 2_000;    // between two looks at the state
const RATE = 50;         // events a second: nobody reads more
const LINES = 60;        // in a list
const AUDIT = 1800;      // seconds that "audit" lasts
const GRANT = 600;       // seconds that "allow" lasts
const GAP = 180_000;     // between two samples: the daemon did not run
const TOP = 5;           // names in a top list that is not expanded
const RETRIES = 10_000;  // a refused lookup that comes again so soon is the same one
const TYPES = 1_000;     // the same for an answered one: A, AAAA and HTTPS
const CALM = 60_000;     // a refusal that comes again sooner keeps its place
const TYPING = 250;      // after the last key, before the daemon is asked
const STEADY = 700;      // a button has to be in its place for so long, before a pointer can hit it
const HELD = 5_000;      // a list stands still for so long after a touch
const SILENCE = 9_000;   // without a state from the daemon: it hangs

const $ = id => document.getElementById(id);
const pause = ms => new Promise(resolve => setTimeout(resolve, ms));

// -- the daemon ---------------------------------------------------------------------------------------------

// Texts from the network reach the page through `textContent` alone, so they are never markup.

class LoggedOut extends Error {}

async function ask(method, path, parameters = {}, options = {}) {
  const query = new URLSearchParams(parameters);
  const answer = await fetch(query.size ? `${path}?${query}` : path,
    {method, headers: {Authorization: `Bearer ${localStorage.getItem("key")}`}, ...options}).catch(() => {
    throw new Error(`The daemon does not answer${method === "GET" ? "" : ", so the change may not have been made"}. On its host, run: dnsproxy status`);
  });
  if (answer.status === 401) throw new LoggedOut();
  if (!answer.ok) {
    const {error, faults = []} = await answer.json();
    throw new Error([error, ...faults].join("\n"));
  }
  return answer;
}

const get = async (path, parameters) => (await ask("GET", path, parameters)).json();

// A change is in force even if the disk is full; a header says so.
const warnings = answer => [answer.headers.get("Dnsproxy-Warning")].filter(Boolean).map(text => `Warning: ${text}.`);

// The link of `dnsproxy ui` has a code behind its #. It works once, for this browser.
async function logIn(code) {
  history.replaceState(null, "", "/");
  const answer = await fetch("/login", {method: "POST", headers: {Authorization: `Bearer ${code}`}});
  if (answer.ok) localStorage.setItem("key", (await answer.json()).key);
}

// -- lists --------------------------------------------------------------------------------------------------

// Show rows in a list. The element of a key stays the same, so that focus and selection stay too.
function show(section, rows) {
  const list = $(section).querySelector("ul, ol, tbody"), template = $(`${section}-row`).content.firstElementChild;
  const known = new Map([...list.children].map(element => [element.dataset.key, element]));
  // Rows are removed first, since the others would have to move around them, and a move loses the focus.
  const keys = new Set(rows.map(row => String(row.key)));
  for (const [key, element] of known) if (!keys.has(key)) element.remove();
  const focused = document.activeElement;
  let next = list.firstElementChild;
  for (const row of rows) {
    const element = known.get(String(row.key)) ?? template.cloneNode(true);
    fill(element, row);
    if (element === next) next = next.nextElementSibling;
    else list.insertBefore(element, next);
  }
  if (focused !== document.activeElement) focused.focus({preventScroll: true});  // Its row has moved up.
  const empty = $(section).querySelector(".empty");
  if (empty) empty.hidden = rows.length > 0;
}

// Every `data-of` names the value that an element shows; `data` has attributes for the style.
function fill(element, row) {
  Object.assign(element.dataset, {key: row.key}, row.data);
  for (const part of [element, ...element.querySelectorAll("[data-of]")]) {
    if (!part.dataset.of) continue;
    ("prose" in part.dataset ? setProse : setText)(part, String(row[part.dataset.of] ?? ""));
  }
  for (const button of element.querySelectorAll("[data-do]")) button.title = row.about ?? "";
  if (row.tooltip !== undefined) element.title = row.tooltip;
}

// The daemon's sentences have commands and settings between backticks. One in a name has a backslash before it.
function setProse(element, text) {
  const parts = text.split(/(?<!\\)`/), code = textContent => Object.assign(document.createElement("code"), {textContent});
  if (element.textContent !== parts.join("")) element.replaceChildren(...parts.map((part, at) => at % 2 ? code(part) : part));
}

function onButtons(section, actions) {
  $(section).addEventListener("click", ({target}) => {
    const button = target.closest("[data-do]");
    if (button) actions[button.dataset.do](button.closest("li, tr").dataset.key).catch(tell);
  });
}

// A click that comes just after a button has appeared, moved or been uncovered was meant for something else. So such
// a button takes no pointer for a moment. The keyboard needs no guard, since the focus moves with its row.
const guard = element => element.animate({pointerEvents: ["none", "none"]}, STEADY);
const places = new WeakMap();

function notePlaces(onChange) {
  for (const button of document.querySelectorAll("[data-do]")) {
    const name = button.closest("li, tr").querySelector(".name")?.textContent;
    const place = `${Math.round(button.getBoundingClientRect().top)} ${name}`;
    if (places.get(button) !== place) onChange?.(button);
    places.set(button, place);
  }
}

const guardAll = () => document.querySelectorAll("[data-do]").forEach(guard);

// A list that somebody points at or has just touched does not move, so that a busy one can be used too.
const pointer = matchMedia("(hover: hover)").matches;
let touch = {};
const isTouched = section => touch.section === section && performance.now() - touch.at < HELD;
const isPointedAt = section => (isTouched(section) || pointer && $(section).matches(":hover")) && $(section).querySelector("li") !== null;
const isStill = section => $("pause").ariaPressed === "true" || isPointedAt(section);

const clock = new Intl.DateTimeFormat([], {hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23"});
const hours = new Intl.DateTimeFormat([], {hour: "2-digit", minute: "2-digit", hourCycle: "h23"});
const dates = new Intl.DateTimeFormat([], {month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hourCycle: "h23"});
const plain = name => name.length > 1 ? name.replace(/\.(?=$|:[-\w/]+$)/, "") : name;
const short = endpoint => endpoint.replace(/^default\//, "") || "unknown client";
const round = number => number >= 100 || Number.isInteger(number) ? Math.round(number).toLocaleString() : number.toFixed(1);
const count = (number, one, many) => `${number.toLocaleString()} ${number === 1 ? one : many}`;

function ago(time) {
  const seconds = Math.max(0, (Date.now() - Date.parse(time)) / 1000);
  const [size, unit] = seconds < 60 ? [1, "s"] : seconds < 3600 ? [60, "min"] : seconds < 86400 ? [3600, "h"] : [86400, "d"];
  return seconds < 2 ? "now" : `${Math.floor(seconds / size)} ${unit} ago`;
}

const searchText = () => $("find").value.trim();
const wanted = (...texts) => texts.join(" ").toLowerCase().includes(searchText().toLowerCase());
