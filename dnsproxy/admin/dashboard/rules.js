// The dialogs of one endpoint: the table of its rules, and the review that ends an audit.

const portsText = ports => ports === null ? "all ports" : ports.join(", ").replace(/\/\w+/g, protocol => protocol.toUpperCase()) || "lookup only";

// -- the table ----------------------------------------------------------------------------------------------

let table = null;  // the one that is shown, with the reference to its endpoint as `key`

function describeMode(endpoint) {
  if (endpoint.caveat) return endpoint.caveat;
  if (!endpoint.restricted) return "No policy limits it to a list of names.";
  if (isAudited(endpoint)) return "It is audited: traffic that its rules do not allow yet passes, and is recorded.";
  return "Its policy allows only the entries below.";
}

function describeList({lines, "used-lines": used}) {
  const all = count(lines, "line", "lines");
  return used === null ? all : `${used.toLocaleString()} of ${all} used`;
}

// An entry that was just learned has had no use of its own, although its name has. So "never" would be wrong.
function describeUse(entry) {
  if (typeof entry.lines === "number") return describeList(entry);
  if (entry.kind === "deny") return "";
  if (entry["last-used"]) return `used ${ago(entry["last-used"])}`;
  return entry["watched-since"] ? `no use seen since ${dates.format(Date.parse(entry["watched-since"]))}` : "use unknown";
}

function describeLookup({fqdn, ips, stage}) {
  return `${plain(fqdn)}: ${ips.join(", ")}${stage === "leased" ? "" : ` (${stage})`}`;
}

function showTable(key, found) {
  table = {...found, key};
  $("truncated").hidden = !found.truncated;
  $("rules").querySelector("table").hidden = !found.entries.length;
  show("rules", found.entries.map((entry, number) => ({
    key: number, entry: entry.exceptions ? `${entry.text} except ${entry.exceptions}` : entry.text,
    about: entry.text, tag: entry.kind === "deny" ? "deny" : "",
    ports: portsText(entry.ports), use: describeUse(entry), tooltip: [entry.at, entry.unknown].filter(Boolean).join("\n"),
    origin: `${entry.removable ? "saved here" : entry.at}${entry.shared ? " (shared)" : ""}`, data: {removable: entry.removable},
  })));
  markButtons();
}

async function filterTable() {
  const isWanted = newTurn(), {key} = table;
  // The answer may come late, and must not replace a row at which the user aims.
  $("rules").querySelector("table").hidden = true;
  await pause(TYPING);
  if (!isWanted()) return;
  const found = await get(`/v1/endpoints/${key}/entries`, {text: meaningOf($("filter").value), lists: "summary"});
  if (isWanted()) showTable(key, found);
}

async function showEndpoint(key, isWanted = newTurn(), notes = []) {
  const [[endpoint], found, lookups] = await Promise.all(
    [get("/v1/endpoints", {endpoint: key}), get(`/v1/endpoints/${key}/entries`, {lists: "summary"}), get("/v1/lookups", {endpoint: key, inherited: false})]);
  if (!isWanted()) return false;
  const actions = [], lead = [describeMode(endpoint)];
  if (endpoint.restricted && !isAudited(endpoint) && !endpoint.caveat) {
    if (found["enforced-by"]) lead.push(`To go back to audit mode, change every enforced policy in the table. Start with ${found["enforced-by"]}.`);
    else actions.push(["Back to audit mode", () => confirmAuditMode(key, found.version)]);
    if (found["behind-firewall"]) actions.push(["Audit 30 min", () => audit(key)]);
    else lead.push("Audit mode does not lift firewall rules of your own.");
  }
  const review = isWanted => showReview(key, isWanted);
  if (found.reviewable && !isAudited(endpoint)) actions.push(["Review the last audit", review]);
  if (found["own-files"].length) actions.push(["Delete endpoint", () => confirmDeletion(key, found)]);
  if (found.obstacle) lead.push(found.obstacle);
  $("filter").value = "";
  $("filter").hidden = found.entries.length < LINES && !found.entries.some(entry => entry.lines);
  showTable(key, found);
  $("lookups").hidden = !lookups.length;
  show("lookups", lookups.slice(0, LINES).map((lookup, number) => ({key: number, text: describeLookup(lookup)})));
  return openDialog({
    about: [...endpoint.addresses.map(each => each.replace(/\/(32|128)$/, "")), ...endpoint.units, ...endpoint.users].join(", ") || endpoint["endpoint-id"],
    answer: calledBy(key), lead: lead.join(" "), notes, view: "rules", actions, act: isAudited(endpoint) ? "Review" : "", done: review,
  });
}

// Send a change, and show the rules that result from it, or the text that the daemon could not save.
async function changeRules(key, method, route, parameters, isWanted) {
  const answer = await ask(method, `/v1/endpoints/${key}/${route}`, {}, {body: JSON.stringify(parameters)});
  const {notes, text, instruction} = await answer.json();
  getLists().then(share, tell);
  if (!instruction) return showEndpoint(key, isWanted, notes.concat(warnings(answer)));
  const dialog = {about: calledBy(key), answer: "The dashboard cannot save these rules", lead: instruction, text};
  return isWanted() && openDialog({...dialog, act: "Copy", done: () => copy(text, instruction)});
}

async function confirmRemoval(number) {
  newTurn();
  const {key, version} = table, {policy, path, text, ports, shared, at} = table.entries[number];
  openDialog({
    about: at, answer: `Remove ${text} (${portsText(ports)})?`,
    lead: shared ? "Other endpoints have this policy too, and also lose the entry." : `The other rules of ${calledBy(key)} stay as they are.`,
    actions: [["Back", isWanted => showEndpoint(key, isWanted)]],
    act: "Remove", done: isWanted => changeRules(key, "DELETE", "entries", {policy, path, version}, isWanted),
  });
}

function confirmAuditMode(key, version) {
  return openDialog({
    about: calledBy(key), answer: `Stop restricting ${calledBy(key)}?`,
    lead: "Its traffic passes and is recorded until you review it again. Its entries are kept.",
    actions: [["Back", isWanted => showEndpoint(key, isWanted)]],
    act: "Start audit mode", done: isWanted => changeRules(key, "POST", "audit-mode", {version}, isWanted),
  });
}

function confirmDeletion(key, {version, "own-files": files}) {
  const remove = async () => {
    const {notes} = await (await ask("DELETE", `/v1/endpoints/${key}/files`, {version})).json();
    tell([`${calledBy(key)} is deleted.`, ...notes].join("\n"));
    getLists().then(share, tell);
  };
  return openDialog({
    about: calledBy(key), answer: `Delete ${calledBy(key)} and its saved rules?`, text: files.join("\n"),
    lead: "These files are deleted. The device then has the policies of its network, which may allow it everything.",
    actions: [["Back", isWanted => showEndpoint(key, isWanted)]], act: "Delete", done: remove,
  });
}

// -- the review ---------------------------------------------------------------------------------------------

const ticks = () => [...$("review").querySelectorAll("li input")];

function countTicks({target} = {}) {
  const boxes = ticks(), all = $("tick-all");
  if (target === all) for (const box of boxes) box.checked = all.checked;
  const ticked = boxes.filter(box => box.checked).length;
  all.checked = ticked === boxes.length;
  all.indeterminate = ticked > 0 && !all.checked;
  all.parentElement.hidden = !boxes.length;
  setText($("ticked"), `${ticked.toLocaleString()} of ${count(boxes.length, "entry", "entries")}`);
}

// A long record takes some seconds, and no dialog is open yet whose buttons could show that.
async function beginReview(key) {
  tell(`Reading the record of ${calledBy(key)} …`);
  await showReview(key, newTurn());
  tell("");
}

async function showReview(key, isWanted) {
  const {review, entries, warnings: notes, caution, writable} = await get(`/v1/endpoints/${key}/review`);
  if (!isWanted()) return false;
  show("review", entries.map(({subject, ports, cidrs, reason, "allowed-at": allowedAt, "target-of": owner}, number) => ({
    key: number, subject, ports: portsText(ports), reason: cidrs.length ? `${reason} · may lead to ${cidrs.join(", ")}` : reason,
    still: allowedAt ? `This name is still allowed by ${allowedAt}.`
      : owner ? `This does not close it while ${owner} is allowed, whose CNAME leads here.` : "",
  })));
  ticks().forEach((box, number) => box.checked = entries[number].ticked);
  countTicks();

  const enforce = isWanted => {
    const ticked = ticks().flatMap((box, number) => box.checked ? [number] : []).join(",");
    return changeRules(key, "POST", "review", {review, ticked, confirmed: String(Boolean(caution))}, isWanted);
  };
  const confirm = () => openDialog({
    about: calledBy(key), answer: `Restrict all of ${calledBy(key)}?`, lead: caution, actions: [["Back", showList]], act: "Restrict it", done: enforce,
  });
  const showList = () => openDialog({
    about: "Review", answer: `What may ${calledBy(key)} reach?`, notes, view: "review",
    lead: "The ticked entries are added to its rules. Once these are enforced, everything else is refused.",
    act: writable ? "Enforce" : "Show the text", done: caution && writable ? confirm : enforce,
  });
  return showList();
}
