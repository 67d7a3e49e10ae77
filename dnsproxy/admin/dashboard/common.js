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
const TYPING = 250;      // after the last key, before the daemon is asked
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

const listOf = section => $(section).querySelector("ul, ol, tbody");
const rowOf = new WeakMap();  // what each element shows

// Show rows in a list. The element of a key stays the same, so that focus and selection stay too.
function show(section, rows) {
  const list = listOf(section), template = $(`${section}-row`).content.firstElementChild;
  const known = new Map([...list.children].map(element => [element.dataset.key, element]));
  // Rows are removed first, since the others would have to move around them, and a move loses the focus.
  const keys = new Set(rows.map(row => String(row.key)));
  for (const [key, element] of known) if (!keys.has(key)) element.remove();
  const focused = document.activeElement;
  let next = list.firstElementChild;
  for (const row of rows) {
    const element = known.get(String(row.key)) ?? template.cloneNode(true);
    fill(element, row);
    rowOf.set(element, row);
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
  fillParts([element, ...element.querySelectorAll("[data-of]")].filter(part => part.dataset.of), row);
  for (const button of element.querySelectorAll("[data-do]")) button.title = row.about ?? "";
  if (row.tooltip !== undefined) element.title = row.tooltip;
}

function fillParts(parts, row) {
  for (const part of parts) ("prose" in part.dataset ? setProse : setText)(part, String(row[part.dataset.of] ?? ""));
}

// The daemon's sentences have commands and settings between backticks. One in a name has a backslash before it.
function setProse(element, text) {
  const parts = text.split(/(?<!\\)`/), code = textContent => Object.assign(document.createElement("code"), {textContent});
  if (element.textContent !== parts.join("")) element.replaceChildren(...parts.map((part, at) => at % 2 ? code(part) : part));
}

// An action gets the `source` of the row as it is shown, or else its key.
function onButtons(section, actions) {
  $(section).addEventListener("click", ({target}) => {
    const button = target.closest("[data-do]");
    if (!button) return;
    const {source, key} = rowOf.get(button.closest("li, tr"));
    actions[button.dataset.do](source ?? key).catch(tell);
  });
}

const clock = new Intl.DateTimeFormat([], {hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23"});
const hours = new Intl.DateTimeFormat([], {hour: "2-digit", minute: "2-digit", hourCycle: "h23"});
const dates = new Intl.DateTimeFormat([], {month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hourCycle: "h23"});
const plain = name => name.length > 1 ? name.replace(/\.(?=$|:[-\w/]+$)/, "") : name;
const short = endpoint => endpoint.replace(/^default\/|~[0-9a-f]{16}$/g, "") || "unknown client";
const round = number => number >= 100 || Number.isInteger(number) ? Math.round(number).toLocaleString() : number.toFixed(1);
const count = (number, one, many) => `${number.toLocaleString()} ${number === 1 ? one : many}`;

function ago(time) {
  const seconds = Math.max(0, (Date.now() - Date.parse(time)) / 1000);
  const [size, unit] = seconds < 60 ? [1, "s"] : seconds < 3600 ? [60, "min"] : seconds < 86400 ? [3600, "h"] : [86400, "d"];
  return seconds < 2 ? "now" : `${Math.floor(seconds / size)} ${unit} ago`;
}
