// The dialog and what the buttons do: explain, allow temporarily, and save a draft.

// An answer of the daemon may come after the user has closed the dialog, typed on, or clicked something else.
// Each of these begins a new turn. The function that is returned tells whether this turn is still the current one.
let turn = 0;
function newTurn() {
  const own = ++turn;
  return () => own === turn;
}

function closeDialog() {
  newTurn();
  $("dialog").close();
}

function setBusy(busy) {
  isBusy = busy;
  for (const id of ["name", "port", "filter"]) $(id).readOnly = busy;
  markButtons();
}

// Run the action of a button. It returns true if the dialog has new content and stays open.
async function runAction(action) {
  const isWanted = newTurn();
  setBusy(true);  // a double click must not save twice
  try {
    if (!await action(isWanted) && isWanted()) closeDialog();
  } catch (error) {
    // A notice would be behind the dialog.
    if (isWanted() && !(error instanceof LoggedOut)) setText($("failure"), error.message);
    else tell(error);
  } finally {
    if (isWanted()) setBusy(false);
  }
}

let mainAction = null;
let drafting = null;  // the promise of the draft for what the user has typed last

// The user may press the main button before the draft for the last key has come. The press is then for that draft.
async function pressMainButton() {
  const own = turn;
  await drafting;
  if (own === turn && !$("act").hidden) runAction(mainAction);
}

function redraftOnInput(field, redraft) {
  field.oninput = () => { drafting = redraft(); };
}

const VIEWS = ["naming", "porting", "rules", "review"];

// `act` and `done` are the label and the action of the main button, and `actions` has such pairs for further buttons.
// `view` is the part of the dialog that the caller has filled. The result is true, so that an action can return it.
function openDialog({about, answer, lead = "", notes = [], advice = "", details = [], text = "", view = "", actions = [], act = "", done}) {
  setText($("lead"), lead);
  show("notes", notes.map((text, key) => ({key, text, data: {indented: text.startsWith(" ")}})));
  setText($("about"), about);
  setText($("answer"), answer);
  setText($("advice"), advice);
  setText($("document"), text);
  setText($("act"), act);
  $("evidence").replaceChildren(...details.map(evidenceLine));
  $("document").hidden = !text;
  $("act").hidden = !act;
  mainAction = done;
  $("actions").replaceChildren(...actions.map(([textContent, action]) =>
    Object.assign(document.createElement("button"), {textContent, onclick: () => runAction(action)})));
  for (const id of VIEWS) $(id).hidden = id !== view;
  $("dialog").dataset.view = view;
  setBusy(false);
  setText($("failure"), "");
  if (!$("dialog").open) $("dialog").showModal();
  // The button that was clicked is gone, or means something else now.
  if (!document.activeElement.matches(":not([hidden]) > :is(#name, #port)")) $("close").focus();
  $("dialog").scrollTop = 0;
  return true;
}

// A line of evidence begins with its kind, as in the output of `dnsproxy why`.
function evidenceLine({kind, text}) {
  const label = {grant: "for now:", save: "for good:", advice: ""}[kind] ?? kind;
  return Object.assign(document.createElement("li"), {textContent: `${label.padEnd(8)} ${text}`});
}

async function copy(text, instruction) {
  await navigator.clipboard.writeText(text);
  tell(`Copied. ${instruction}`);
}

// The name that a rule or a grant can have. A client may ask for "*.com", which would be a pattern there.
const nameOf = ({name, shown, names = []}) => (name ? [name] : shown === undefined ? names : [shown]).find(each => /^[-\w.]+$/.test(each));

// A note of the daemon may begin with a name or an address, which keeps its spelling.
const asSentence = note => `${inOwnWords(note).replace(/^(it|the|no|if|your|a|nothing) /, word => word[0].toUpperCase() + word.slice(1))}.`;

// The daemon's sentences name endpoints by their keys. A command between backticks has to keep them.
const inOwnWords = text => text.replace(/`[^`]*`|(?<![\w/])default\/[-\w.]*\w/g, found => found.startsWith("`") ? found : calledBy(found));

// Return what the page calls an endpoint or an address. The user has never chosen a name such as `machine-10-1-0-5`.
function calledBy(who) {
  const key = who.replace(/~[0-9a-f]{16}$/, ""), endpoint = endpointsByKey.get(key);
  if (endpoint && !endpoint.machine) return short(key);
  // An IPv4 address is in the name of its endpoint, which a draft has before it exists.
  const machine = endpoint?.machine ?? key.replace(/^default\/machine-(\d+)-(\d+)-(\d+)-(\d+)$/, "$1.$2.$3.$4");
  return [machine, ...endpoint?.neighbours ?? []].map(address => hostnames.get(address)).find(Boolean) ?? short(machine);
}

// Say what an entry or a grant allows, as in "reach example.com:443". `ports` null: every port.
function reachText({subject, ports, cidrs = []}) {
  const where = cidrs.length ? ` at the private ${cidrs.length > 1 ? "addresses" : "address"} ${cidrs.join(", ")}` : "";
  if (ports === null) return `reach ${subject} on every port${where}`;
  if (!ports.length) return `look up ${subject}`;
  if (ports.length > 1) return `reach ${subject} on ${portsText(ports)}${where}`;
  return `reach ${subject.includes(":") ? `[${subject}]` : subject}:${ports[0]}${where}`;
}

// Allow what was refused: the name, on the port of the connection if it was one.
async function allow(row) {
  const {endpoint, port} = row, wish = {endpoint, name: plain(nameOf(row)), seconds: GRANT};
  // Without the check that the port has, the grant would open every site on the address.
  const answer = await ask("POST", "/v1/grants", port ? {...wish, port, check: "policy"} : wish).catch(error => {
    // For a private address, the daemon advises editing a policy, which the next button does.
    error.message = error.message.replace(/(?<=which no grant opens): add .*/, ". Click Make a rule instead.");
    throw error;
  });
  const made = await answer.json(), granted = made.port ? `reach ${grantName(made)}` : reachText({subject: made.name, ports: null});
  tell([`${calledBy(endpoint)} may ${granted} for ten minutes.`, ...made.notes.map(asSentence), ...warnings(answer)].join("\n"));
  share(await getLists());
}

async function audit(endpoint) {
  const answer = await ask("POST", "/v1/audits", {endpoint, seconds: AUDIT}), name = calledBy(endpoint);
  const next = "Use it now, and then click Review to add what was missing.";
  const notes = (await answer.json()).audits.flatMap(each => each.notes).map(asSentence);
  tell([`For 30 minutes, the traffic of ${name} passes and is recorded.`, next, ...notes, ...warnings(answer)].join("\n"));
  share(await getLists());
}

async function revoke({number}) {
  tell(warnings(await ask("DELETE", `/v1/grants/${number}`)).join("\n"));
  share(await getLists());
}

function grantName({audit, name, port, check}) {
  if (audit) return "audit: all public addresses";
  return port ? `${name}:${port}${check ? `/${check}` : ""}` : name;
}

function showGrants(grants) {
  offerRows("grants", grants.map(each => ({
    key: `${each.number} ${referenceTo(each["endpoint-id"])}`, source: {...each, endpoint: referenceTo(each["endpoint-id"])},
    name: grantName(each), about: `made by ${each.by}`,
    who: each.machine ?? short(each["endpoint-id"] ?? "all endpoints"), left: `${Math.ceil(each.seconds / 60)} min`,
    data: {draftable: Boolean(each["endpoint-id"] && nameOf(each))},
  })), {most: Infinity});
}

async function draftGrant(grant) {
  const isWanted = newTurn(), {endpoint} = grant, name = `${grant.name}.`;
  // A grant opens a port for TCP and UDP, and a rule for one of them. The refusal that the grant has settled tells which.
  const settled = grant.port && !grant.check ? await get("/v1/seen", {endpoint, verdict: "denied", allowed: true}) : [];
  const refusal = settled.find(each => each.port === grant.port && each.names.includes(name));
  await draftFor({endpoint, target: refusal ? `${name}:${serviceOf(refusal)}` : grantName({...grant, name})}, isWanted);
}

// A name keeps its final dot, so that the daemon never takes it for an address or a URL.
function question(row) {
  const endpoint = row.endpoint || row.client;
  if (row.name || !row.address) return {endpoint, target: row.name ?? row.target};
  const host = nameOf(row) ?? (row.address.includes(":") ? `[${row.address}]` : row.address);
  return {endpoint, target: `${host}:${serviceOf(row)}`};
}

// What follows the colon in a target of `dnsproxy why`.
function serviceOf({protocol, port}) {
  if (port) return protocol === "tcp" ? port : `${port}/${protocol}`;
  return /icmp/.test(PROTOCOLS[protocol] ?? protocol) ? "ping" : `protocol-${protocol}`;
}

async function explain(refusal) {
  const isWanted = newTurn(), asked = question(refusal), found = await get("/v1/why", asked);
  if (isWanted()) showWhy(asked, found);
}

function showWhy(asked, found) {
  const advice = found["advice-lines"]?.join("\n") ?? found.advice;
  return openDialog({about: `${calledBy(asked.endpoint)} → ${plain(asked.target)}`, ...found, advice, ...nextStep(asked, found)});
}

// The parts of the dialog that let the user follow the advice of `why`.
function nextStep(asked, {entry, "nft-rule": rule}) {
  if (entry) return {act: "Make a rule", done: isWanted => draftFor(asked, isWanted)};
  // No entry opens an address under the user's own rules, so the advice has a rule for nftables.
  if (!rule) return {};
  const instruction = `Add it to your nftables rules, ${rule.place}. Then load your rules.`;
  const lead = `Only names fill your sets, so this address needs a rule. ${instruction}`;
  return {lead, advice: "", text: rule.text, act: "Copy", done: () => copy(rule.text, instruction)};
}

// A file is shown first, and written only after a click.
function offer(path, asked, {file, text, entry, writable, instruction, caution, note, obstacle}, {saveLabel = "Save", ...dialog}) {
  const write = async isWanted => {
    const saved = await (await ask("POST", path, {...asked, entry})).json();
    const staysOpen = await reportSaved(asked, saved, isWanted);
    getLists().then(share, tell);  // not awaited: the open dialog would block the page meanwhile
    return staysOpen;
  };
  const confirm = () => openDialog({about: file, answer: "Stop restricting this device?", lead: caution, act: "Stop restricting it", done: write});
  const action = writable ? {act: saveLabel, done: caution ? confirm : write}
    : {act: "Copy", done: () => copy(text, instruction || `Save it as ${file}.`), advice: instruction || `Save this file as root.\n${obstacle}`};
  openDialog({about: file, text, notes: [caution, note].filter(Boolean).map(inOwnWords), ...action, ...dialog});
}

// `why` judges one port at a time. For a range or every port, it judges the name.
function questionsFor({endpoint, target}) {
  const [, host, ports] = target.match(/^(.+):(\*|\d[^:\]]*)$/) ?? [];
  const targets = ports?.split(",").map(port => /[-*]/.test(port) ? host : `${host}:${port}`) ?? [target];
  return [...new Set(targets)].map(each => ({endpoint, target: each}));
}

// Say what a saved file has achieved, by the judgement of `why`. Return true if the dialog has a next step.
async function reportSaved(asked, saved, isWanted) {
  for (const question of asked.target ? questionsFor(asked) : []) {
    const found = await get("/v1/why", question);
    if (found.fine) continue;
    tell(`${saved.file} has the entry. ${asSentence(found.answer)}`);
    // Only now may the daemon ask for a name that was denied, and so learn that its address is private.
    const completed = found.entry ? await get("/v1/policy/draft", {...asked, advised: true}).catch(() => null) : null;
    if (!isWanted()) return false;
    return completed?.cidrs.length ? offerPrivateAddress(asked, completed) : showWhy(question, found);
  }
  const who = saved.endpoints.map(calledBy).join(", ");
  tell(asked.target ? `Saved: ${who} may ${reachText(saved)}.\n${saved.file} is in effect.` : `Saved for ${who}: ${saved.file} is in effect.`);
  return false;
}

// Whoever owns a name chooses its addresses, so only the user can tell whether it may lead into the network.
function offerPrivateAddress(asked, made) {
  const lead = `${made.subject} leads into your own network, which stays closed unless you expect this address.`;
  offerRule(asked, made, {lead, saveLabel: "Allow this address"});
  return true;
}

const draft = refusal => draftFor(question(refusal), newTurn());

async function draftFor(asked, isWanted) {
  const made = await get("/v1/policy/draft", {...asked, advised: true}).catch(error => error);
  if (made instanceof Error) {
    const found = await get("/v1/why", asked);
    if (found.entry || found.fine) throw made;  // The explanation would not tell why the draft has failed.
    // The advice belongs in the dialog, because a notice would go before the user has followed it.
    return isWanted() && showWhy(asked, found);
  }
  if (!isWanted()) return false;
  const isGuess = made["guessed-port"];
  $("port").value = isGuess ? "443" : "";
  $("guess").hidden = !isGuess;
  redraftOnInput($("port"), () => correctPort(asked));
  offerRule(asked, made, {view: isGuess || made["takes-ports"] ? "porting" : ""});
  return true;  // the dialog stays open
}

function offerRule(asked, made, dialog) {
  // The heading has the entry that is saved, which may differ from the target in its ports, check and addresses.
  const answer = `Let ${made.endpoints.map(calledBy).join(", ")} ${reachText(made)}`;
  offer("/v1/policy/draft", {...asked, advised: true}, made, {answer, ...dialog});
}

// Return the ports that the user has typed as the daemon reads them, or null if they are invalid.
function typedPorts() {
  const text = $("port").value.trim();
  if (/^(|\*|all|any)$/i.test(text)) return "*";
  const ports = text.split(/[\s,]+/).filter(Boolean);
  const isPort = port => /^[1-9]\d{0,4}(-[1-9]\d{0,4})?(\/(tcp|udp|sctp|tls|http))?$/i.test(port) && parseInt(port) <= 65535;
  return ports.length && ports.every(isPort) ? ports.join(",") : null;
}

async function correctPort({endpoint, target}) {
  const isWanted = newTurn(), ports = typedPorts(), asked = {endpoint, target: `${target}:${ports}`};
  const made = ports ? await get("/v1/policy/draft", {...asked, advised: true}).catch(error => error)
    : new Error("A port is a number up to 65535, such as 8883 or 123/UDP. Write several as 80,443 or 8000-8010, or none for every port.");
  if (!isWanted()) return;
  if (!(made instanceof Error)) return offerRule(asked, made, {view: "porting"});
  setText($("failure"), made.message);
  $("act").hidden = true;
}

async function draftClient({address, hostname}) {
  const device = hostname ? `${hostname} (${address})` : address;
  const update = async () => {
    const isWanted = newTurn(), name = $("name").value, asked = name ? {address, name} : {address};
    const made = $("name").validity.valid ? await get("/v1/clients/draft", asked).catch(error => error)
      : new Error("A name has lower-case letters, digits, and hyphens between them.");
    if (!isWanted()) return;
    const dialog = {answer: `Give ${device} its own endpoint`, view: "naming"};
    if (made instanceof Error) return openDialog({about: address, advice: made.message, ...dialog});
    // The daemon has a note if no audit would start.
    offer("/v1/clients/draft", asked, made, made.note ? dialog : {...dialog, answer: `Watch ${device} in audit mode`});
  };
  $("name").value = (hostname ?? "").toLowerCase().replace(/[^a-z0-9]+/g, "-").slice(0, 50).replace(/^-|-$/g, "");
  redraftOnInput($("name"), update);
  await update();
}

function submitField(event) {
  if (event.key !== "Enter" || event.repeat || isBusy) return;
  event.preventDefault();  // Otherwise the same key would press the button that gets the focus next.
  if ($("act").hidden) event.target.oninput();  // The obstacle may be gone by now.
  $("act").click();
}

// A notice stays until it is clicked or replaced. If it went by itself, a tap on it could hit a button behind it.
function tell(text) {
  if (text instanceof LoggedOut) return showLogin();
  setText($("notice"), text instanceof Error ? text.message : text);
}
