// The start of the page, and one stream of news for all its tabs.

// A browser makes six connections to a host. So one visible tab asks the daemon, and tells the others.

const others = new BroadcastChannel("dnsproxy");
others.onmessage = ({data}) => receive(data);
let work = new AbortController();

function share(news) {
  others.postMessage(news);
  receive(news);
}

let listedAt = 0;  // when the lists that are shown were asked for

function receive({events, status, lists, past, refused}) {
  if (document.hidden) return;
  if (events) take(events);
  // Each tab has a search of its own. A list for another text only tells that the refusals may have changed.
  if (refused?.text === searchText) rememberAll(refused);
  else if (refused) getRefused().then(receive, tell);
  // Lists that were asked for before a change may arrive after those with the change.
  if (lists && (lists.askedAt >= listedAt || listedAt > Date.now())) {
    ({totals, askedAt: listedAt} = lists);
    takeDevices(lists);
    showTotals();
    showEndpoints();
    showRecords(lists.domains);
    showGrants(lists.grants);
  }
  if (past) {
    minutes = past.map(minute => ({...minute, time: Date.parse(minute.time)}));
    drawAll();
  }
  if (status || lists) showClients();
  if (status) {
    expectState();
    setConnected(true);
    // The daemon converts this time from its monotonic clock for each request, so it varies a little.
    const reported = Date.parse(status.reload.at);
    if (Math.abs(reported - reloadedAt) > 500) reloadedAt = reported;
    showState(status.headline, status.findings.map((each, at) => ({...each, lines: status["fix-lines"][at]})));
    showUpstreams(status);
    sample(status);
  }
  if (events || status || lists) showPassing();
  showAudited();
  showRefusals();
  markButtons();
  if (lists) showSkipLinks();
}

// A daemon that hangs keeps its connections open, so no request fails.
let watchdog;
function expectState() {
  clearTimeout(watchdog);
  watchdog = setTimeout(() => document.hidden || showDisconnected("the daemon does not answer; on its host, run `dnsproxy status`"), SILENCE);
}

function showDisconnected(meaning) {
  showState({word: "not connected", meaning});
  setConnected(false);
  showOffer();
}

async function followEvents(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "";;) {
    const {done, value} = await reader.read();
    if (done) throw new Error("the daemon ended the events");
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    share({events: lines.filter(Boolean).map(line => JSON.parse(line))});
  }
}

async function followState(signal) {
  for (;; await pause(PERIOD)) {
    signal.throwIfAborted();
    share({status: await get("/v1/status")});
  }
}

async function getLists({routine} = {}) {
  const askedAt = Date.now();
  const [endpoints, clients, domains, grants, totals] = await Promise.all(
    ["endpoints", "clients?own=true", "domains", "grants", "totals"].map(list => get(`/v1/${list}`)));
  const rules = `${reloadedAt} ${grants.map(grant => grant.number)} ${endpoints.map(each => each.reference)}`;
  const lists = {endpoints, clients, domains, grants, totals, askedAt}, began = performance.now();
  // The daemon judges each refusal again, and there can be many thousands. So that is repeated after a reload, and when
  // a grant or an endpoint comes or goes. A lookup or a cluster's policy can settle a refusal too; for those it gets 1 %
  // of the time.
  if (routine && rules === lastSearch.rules && began < lastSearch.validUntil) return {lists};
  const {refused} = await getRefused();
  lastSearch = {rules, validUntil: began + 100 * (performance.now() - began)};
  return {lists, refused};
}

let reloadedAt = 0, lastSearch = {};

async function getRefused() {
  const askedAt = Date.now(), text = searchText;
  return {refused: {...await get("/v1/seen/latest", {text}), text, askedAt}};
}

async function followHistory(signal) {
  for (;;) {
    await pause(60_000);
    signal.throwIfAborted();
    share({past: await get("/v1/history")});
  }
}

// Long lists are read less often, so that the daemon spends little time on them. A new device gets its name sooner.
async function followLists(signal) {
  for (;;) {
    share(await getLists({routine: true}));
    await pause(5 * (endpoints.length + clients.length));
    for (let waits = 0; waits < 5 && (waits === 0 || !hasNewDevice()); waits++) await pause(PERIOD);
    signal.throwIfAborted();
  }
}

// The events are followed before the earlier refusals are read, so that none is missing between the two.
async function lead(signal) {
  const {body} = await ask("GET", "/v1/events", {rate: RATE, greet: true}, {signal});
  lastSearch = {};
  await Promise.all([followEvents(body), followState(signal), followLists(signal), followHistory(signal)]);
}

async function showPresent() {
  const [lists, status, past, lookups] = await Promise.all([getLists(), get("/v1/status"), get("/v1/history"), get("/v1/lookups/latest")]);
  if (document.hidden) return;
  takeEarlier(lookups);
  receive({...lists, status, past});
  // The page appears in one piece, since each part that came later would move the others.
  if (!$("all").hidden) return;
  $("all").hidden = $("tools").hidden = false;
  refresh();
}

// A hidden tab costs nothing. When it is seen again, it shows the present.
async function begin() {
  work.abort();
  if (document.hidden) return;
  const {signal} = work = new AbortController();
  passing = [];
  before = null;
  expectState();
  try {
    const leading = navigator.locks.request("stream", {signal}, () => lead(signal));
    await Promise.race([leading, showPresent()]);
    await leading;
  } catch (error) {
    if (signal.aborted) return;
    work.abort();
    if (error instanceof LoggedOut) return showLogin();
    showDisconnected("retrying every two seconds; if the daemon was restarted, `dnsproxy ui` prints a new link");
    await pause(PERIOD);
    begin();
  }
}

function showLogin() {
  work.abort();
  clearTimeout(watchdog);
  closeDialog();
  showState({word: "logged out", meaning: "run `dnsproxy ui` on the host of the daemon, and open the link that it prints"});
  $("all").hidden = $("tools").hidden = true;
  tell("");
  for (const element of pinned()) element.style.height = "";
  $("state").classList.remove("floating");
  showSkipLinks();
}

onButtons("refused", {why: explain, allow, rule: draft});
onButtons("grants", {revoke, rule: draftGrant});
onButtons("endpoints", {show: showEndpoint});
onButtons("audited", {review: beginReview});
onButtons("rules", {remove: confirmRemoval});
onButtons("clients", {draft: draftClient});
$("ranges").onclick = chooseRange;
for (const button of document.querySelectorAll("#refresh, .offer")) button.onclick = refresh;
$("skips").onclick = followSkipLink;
addEventListener("keydown", onEscape);
$("act").onclick = pressMainButton;
$("close").onclick = closeDialog;
$("dialog").oncancel = closeDialog;
$("name").onkeydown = $("port").onkeydown = submitField;
$("notice").onclick = () => tell("");
addEventListener("click", dropStrayClick, true);
// Only the width counts, because a phone changes its height whenever it hides the address bar.
let width = innerWidth;
addEventListener("resize", () => {
  if (width !== innerWidth && !$("all").hidden) pinHeights();
  width = innerWidth;
});
for (const button of document.querySelectorAll(".top button")) button.onclick = toggleTop;
$("pause").onclick = () => $("pause").ariaPressed = $("pause").ariaPressed !== "true";
$("find").oninput = () => search().catch(tell);
$("filter").oninput = () => filterTable().catch(error => setText($("failure"), error.message));
$("review").onchange = countTicks;
document.addEventListener("visibilitychange", begin);
addEventListener("hashchange", () => location.reload());

(async () => {
  if (location.hash) await logIn(location.hash.slice(1));
  begin();
})();
