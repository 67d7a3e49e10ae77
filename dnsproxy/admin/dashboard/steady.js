// The lists that have buttons, and the rule that keeps a tap on the row that was meant.
//
// A person needs seconds from reading a row to tapping it, so no pause after a change would be long enough. Instead,
// these lists change only when the user *refreshes* them, by the button "3 new" or by a search. Until then:
//
//   - a new row waits, and is only counted. An empty list has that count in place of its rows;
//   - a row that has ended keeps its place, and its buttons do nothing;
//   - a row keeps its text, and its buttons act on what that text was made of. Only its `data-live` parts follow the
//     daemon, and the style gives each of them a single line;
//   - the header keeps its height, and a state that needs more room floats in front of the page. Whatever else can
//     grow is below or beside these lists.
//
// For example, the user aims at "Allow" beside a.example while b.example is refused. The page says "1 new", and the tap
// allows a.example.

const offers = new Map();  // by section: the rows that a refresh would show, and what has changed

// Bring a list up to date without moving anything. A row that is missing has ended, unless the rows are `partial`.
// The `total` then includes the missing ones.
function offerRows(section, rows, {partial = false, most = LINES, total = rows.length} = {}) {
  const present = new Map(rows.map(row => [String(row.key), row])), shown = new Set();
  let isStale = false;
  for (const element of listOf(section).children) {
    const row = present.get(element.dataset.key);
    shown.add(element.dataset.key);
    if (row) fillParts(element.querySelectorAll("[data-live]"), row);
    if (row || !partial) element.dataset.ended = !row;
    isStale ||= !row || hasOtherText(element, row);
  }
  const first = rows.slice(0, most), shownTotal = offers.get(section)?.shownTotal ?? 0;
  let added = first.filter(row => !shown.has(String(row.key))).length;
  // If new rows fill the whole list, there may be more behind them.
  if (added === most) added = Math.max(added, total - shownTotal);
  offers.set(section, {rows: first, isStale, added, total, shownTotal});
  showOffer();
}

function hasOtherText(element, row) {
  const parts = [...element.querySelectorAll("[data-of]:not([data-live])")];
  return parts.some(part => part.textContent !== String(row[part.dataset.of] ?? ""));
}

const pinned = () => [...document.querySelectorAll(".pinned")];
const isCutOff = element => element.scrollHeight > element.clientHeight + 1;

function showOffer() {
  const all = [...offers.values()], added = all.reduce((sum, each) => sum + each.added, 0);
  const lacksRoom = pinned().some(isCutOff) || $("state").matches(".floating");
  setText($("refresh"), added ? `${added.toLocaleString()} new` : "Refresh");
  $("refresh").hidden = !(added || lacksRoom || all.some(each => each.isStale));
  // An empty list must not say that there is nothing to show while rows wait for it.
  for (const button of document.querySelectorAll(".offer")) {
    const waiting = offers.get(button.closest("section").id)?.added ?? 0;
    setText(button, `${waiting.toLocaleString()} new`);
    button.hidden = !waiting;
    button.previousElementSibling.hidden = waiting > 0;
  }
}

function refresh() {
  const pressed = document.activeElement.closest("#refresh, .offer");
  for (const [section, offer] of offers) {
    show(section, offer.rows);
    for (const element of listOf(section).children) element.dataset.ended = false;
    if ($(section).matches(".optional")) $(section).hidden = !offer.rows.length;
    if (offer.added) listOf(section).scrollTop = 0;
    Object.assign(offer, {added: 0, isStale: false, shownTotal: offer.total});
  }
  pinHeights();
  markButtons();
  showSkipLinks();
  // The button has gone, and the keyboard needs a place from which to go on.
  if (pressed) (pressed.closest("section") ?? $("refused")).focus({preventScroll: true});
}

// The header gets the height that it needs now, and keeps that until the next refresh.
function pinHeights() {
  $("state").classList.remove("floating");
  for (const element of pinned()) element.style.height = "";
  for (const element of pinned()) element.style.height = `${Math.ceil(element.getBoundingClientRect().height)}px`;
  showOffer();
}

// A new error must be readable at once, also far down the page. A tap on it does nothing, so it may cover buttons.
function floatStateIfCutOff() {
  const state = $("state");
  state.classList.remove("floating");
  state.classList.toggle("floating", isCutOff(state.parentElement));
}

// -- which buttons work -------------------------------------------------------------------------------------

const ACTING = "[data-do], #act, #actions button";
let isConnected = true, isBusy = false;  // The dialog is busy while the daemon works on its action.

// A button with the attribute `disabled` would lose the keyboard's focus.
function markButtons() {
  for (const button of document.querySelectorAll(ACTING)) {
    const isOff = !isConnected || Boolean(button.closest("[data-ended=true]")) || isBusy && $("dialog").contains(button);
    if (button.ariaDisabled !== String(isOff)) button.ariaDisabled = isOff;
  }
}

// The second half of a double click would hit whatever the first half has opened or uncovered.
function dropStrayClick(event) {
  const button = event.target.closest(`${ACTING}, #close`);
  if (button && (button.ariaDisabled === "true" || event.detail > 1)) event.stopPropagation();
}

function setConnected(connected) {
  if (connected === isConnected) return;
  isConnected = connected;
  const text = connected ? "" : "The daemon does not answer, so the buttons do not work. On its host, run: dnsproxy status";
  tell(text);
  setText($("failure"), text);
  markButtons();
}
