// The refused names and connections, and the live list.

// -- one line for each lookup -------------------------------------------------------------------------------

// A resolver appends the domains of its search list to a name, before or after it asks for the name itself. The daemon's
// list of refusals marks such variants with `wanted-name`. In live events, they are recognised by their form and time.

const VARIANT = 5_000;  // milliseconds between a name and its variants
const LOCAL_DOMAIN = /(^|\.)(lan|local|localdomain|home|corp|internal|home\.arpa|fritz\.box)$/;

// Return a Map from each lookup to its refused variants, which are no keys themselves.
// A lookup has `asker`, `lookup` (the name, if it has one), `at`, `triedAt` (the time of its last retry) and `refused`.
// The daemon has already judged one that `isListed`.
function groupVariants(lookups) {
  const byName = new Map(), groups = new Map(lookups.map(each => [each, []]));
  for (const each of lookups) {
    const key = `${each.asker} ${each.lookup}`;
    if (each.lookup) byName.get(key)?.push(each) ?? byName.set(key, [each]);
  }
  // A shorter name comes first, so it is known by then whether it is a variant itself.
  const refused = lookups.filter(each => each.refused && each.lookup && !each.isListed).sort((a, b) => a.lookup.length - b.lookup.length);
  for (const variant of refused) {
    const origin = originOf(variant, byName, groups);
    if (!origin) continue;
    groups.get(origin).push(variant);
    groups.delete(variant);
  }
  return groups;
}

function originOf(variant, byName, groups) {
  const labels = variant.lookup.split(".");
  for (let length = 1; length < labels.length; length++) {
    const name = labels.slice(0, length).join("."), domain = labels.slice(length).join("."), isLocal = LOCAL_DOMAIN.test(domain);
    if (!isLocal && !domain.includes(".")) continue;  // example.com.au is a name of its own
    // Beside an answered name, only a local domain counts: example.com.cdn.example.net may be a real refusal.
    // The same goes for a single label, with which many unrelated names begin.
    const origin = byName.get(`${variant.asker} ${name}`)?.find(each =>
      groups.has(each) && Math.abs(each.at - variant.at) < VARIANT && (each.refused ? isLocal || length > 1 : isLocal && length > 1));
    if (origin) return origin;
  }
}

// Return the lookup that stands for a group, and the others. Who asks for `nas` means the first variant, `nas.lan`.
function leadOf(origin, variants) {
  if (!variants.length || origin.lookup.includes(".")) return [origin, variants];
  const [first, ...others] = [...variants].sort((a, b) => a.at - b.at);
  return [first, [origin, ...others]];
}

// Compare two results of `leadOf`, so that the latest comes first. The try of a variant counts for its line.
const lastTry = ([lead, variants]) => variants.reduce((last, each) => Math.max(last, each.triedAt), lead.triedAt);
const byLastTry = (a, b) => lastTry(b) - lastTry(a);

const alsoAsked = variants => variants.length ? `also as ${[...new Set(variants.map(each => each.lookup))].join(", ")}` : "";

// -- what was refused ---------------------------------------------------------------------------------------

const refusals = new Map();  // by endpoint and target, in the order in which the page has heard of their last tries

// `row` is an event, or with a `counted` number a row of the daemon's list.
function remember(row, endpoint, target, counted, last) {
  const key = `${endpoint} ${target}`, former = refusals.get(key), lookup = asLookup(endpoint, row.name, last);
  const count = counted ?? (former?.count ?? 0) + 1, isListed = counted !== null;
  const senders = [...new Set([...sendersIn(row), ...former?.sentBy ?? []])].slice(0, TOP);
  // An event has one client, and a list has all, the last one first.
  const clients = row.client ? [...new Set([row.client, ...former?.clients ?? []])].slice(0, LINES) : row.clients;
  refusals.delete(key);
  refusals.set(key, {...row, ...lookup, sentBy: senders, shown: shownBy(row), clients, client: clients?.[0] ?? former?.client,
    key, endpoint, target, last, count, isListed, heardAt: isListed ? 0 : Date.now()});
}

// The unit and the user of a program on the host. An event has one sender, and a list has all, the last one first.
const senderText = ({unit, user}) => unit && user ? `${unit} (${user})` : unit ?? (user ? `the user ${user}` : "an unknown sender");
const sendersIn = row => row.sentBy ?? (row.sender ? [row.sender] : row.senders ?? []).map(senderText);
const sentBy = row => sendersIn(row).length ? `from ${sendersIn(row).join(", ")}` : "";

const asLookup = (asker, name, time) => ({asker, lookup: name && plain(name), at: Date.parse(time), triedAt: Date.parse(time), refused: true});

const PROTOCOLS = {1: "icmp", 58: "ipv6-icmp"};
// The server name that a check has refused, "" if there was none. Events have the first key, lists the second.
const shownBy = row => "server_name" in row ? row.server_name ?? "" : row["server-name"];
// No grant or entry overrides a denial. Events have the first key, lists the second.
const isDenied = row => Boolean(row.by_deny || row["denied-by"]);
const targetOf = row => {
  const {address, protocol, port} = row, shown = shownBy(row);
  const host = shown ? plain(shown) : address.includes(":") && port ? `[${address}]` : address;
  return port ? `${host}:${port}${protocol === "tcp" ? "" : `/${protocol}`}` : `${host} ${PROTOCOLS[protocol] ?? protocol}`;
};

const subjectOf = row => row.name ? plain(row.name) : targetOf(row);

let lastList = {askedAt: 0};  // the daemon's last list of refusals

// Take the daemon's list in place of what the page knows. Only events that came meanwhile are newer.
function rememberAll(list) {
  const {latest, askedAt} = list;
  if (askedAt < lastList.askedAt && lastList.askedAt <= Date.now()) return;
  lastList = list;
  const isNewer = key => refusals.get(key)?.heardAt >= askedAt, outdated = new Set(refusals.keys());
  for (const row of latest.reverse()) {
    const endpoint = row["endpoint-id"], target = subjectOf(row), key = `${endpoint} ${target}`;
    outdated.delete(key);
    if (isNewer(key)) refusals.get(key).count = Math.max(refusals.get(key).count, row.count);
    else remember(row, endpoint, target, row.count, row["last-time"]);
  }
  // The daemon does not list the refusals of unknown clients, so the page keeps the last ones.
  const ofStrangers = new Set([...outdated].filter(key => !refusals.get(key).endpoint).slice(-LINES));
  for (const key of outdated) if (!isNewer(key) && !ofStrangers.has(key)) refusals.delete(key);
}

// Return each line with its variants, the last one first. Forget the variants of what was answered.
function refusedLines() {
  const answered = passing.filter(line => !line.refused).map(line => ({...line, asker: line.endpoint}));
  const marked = new Map(), unmarked = [];
  for (const each of [...refusals.values()].reverse().sort((a, b) => b.at - a.at)) {
    if (!each["wanted-name"]) unmarked.push(each);
    else {
      const key = `${each.endpoint} ${plain(each["wanted-name"])}`;
      marked.set(key, [each, ...marked.get(key) ?? []]);
    }
  }
  const lines = [];
  for (const [origin, variants] of groupVariants([...unmarked, ...answered])) {
    if (refusals.get(origin.key) === origin) lines.push(leadOf(origin, [...marked.get(origin.key) ?? [], ...variants]));
    else for (const variant of variants) refusals.delete(variant.key);
  }
  return lines.sort(byLastTry);
}

function showRefusals() {
  const found = refusedLines().filter(([each, variants]) =>
    wanted(each.endpoint, askerOf(each), ...[each.client, ...each.clients ?? []].map(wordsOfClient),
      searchWords.get(each.endpoint)?.join(" "), sentBy(each), each.target, each.names?.join(" "), alsoAsked(variants)));
  const total = found.length + (lastList.text === searchText ? lastList.unlisted : 0);
  setText($("refused-count"), found.length > LINES ? `the last ${LINES} of ${total.toLocaleString()}` : found.length || "");
  const rows = found.map(([each, variants]) => ({
    key: `${referenceTo(each.endpoint)} ${each.target}`, source: {...each, endpoint: recipientOf(each)},
    target: plain(question(each).target), about: each.target,
    count: `${each.count > 1 ? `${each.count.toLocaleString()} ${each.name ? "queries" : "attempts"} · ` : ""}${ago(each.last)}`,
    reason: [askerOf(each), sentBy(each), reasonOf(each), !each.name && isDenied(each) && "a rule denies it", alsoAsked(variants)].filter(Boolean).join(" · "),
    // A grant is for a name, on a port of TCP and UDP. For a ping, it would have to open every port.
    data: {stranger: !each.endpoint, grantable: Boolean(nameOf(each) && (each.name || /^(tcp|udp)$/.test(each.protocol))), denied: isDenied(each)},
  }));
  // In a flood, the daemon lists only the latest refusals, and the one that the user aims at may not be among them.
  offerRows("refused", rows, {partial: lastList.unlisted > 0, total});
}

// The line names the device that asked last, which its buttons are for, then its endpoint and the other devices.
function askerOf(refusal) {
  const endpoint = calledBy(refusal.endpoint), device = whoIs(refusal);
  if (device === endpoint) return endpoint;
  const devices = new Set([device, ...(refusal.clients ?? []).map(client => whoIs({...refusal, client}))]);
  const others = [...devices].slice(1), more = others.length > TOP ? ` and ${others.length - TOP} more` : "";
  return `${device} (${endpoint})${others.length ? `, earlier ${others.slice(0, TOP).join(", ")}${more}` : ""}`;
}

function reasonOf({name, names, shown, reason, address}) {
  if (name) return reason;
  if (shown !== undefined) return shown ? `server name at ${address}` : "connection without a server name";
  return names?.length ? `connection to ${address}` : "connection without a name";
}

// -- what passes --------------------------------------------------------------------------------------------

let passing = [], number = 0, missed = 0;
let earlier = [];  // the lines for what was looked up before the page began to follow the events

function takeEarlier(lookups) {
  earlier = lookups.map(({"endpoint-id": endpoint, client, name, verdict, ips, time}) => ({
    ...asLookup(client ?? endpoint, name, time), key: ++number, endpoint, client, target: plain(name), addresses: ips,
    refused: verdict !== "passed", verdict: verdict === "passed" ? undefined : verdict,
  }));
}

// An earlier line stands for the last try of a name, so it goes once an event tells of the same or of a later one.
function liveLines() {
  const hasEvent = line => passing.some(each =>
    each.target === line.target && (line.client ? each.client === line.client : each.endpoint === line.endpoint));
  earlier = earlier.filter(line => !hasEvent(line));
  return [...passing, ...earlier];
}

function take(events) {
  for (const event of events) {
    const {type, verdict, endpoint} = event;
    if (type === "dropped") missed += event.count;
    if (type === "response" && !event.cause) waits.push(event.upstream_ms + event.hold_ms);
    const refused = verdict === "denied" || verdict === "audited";
    if (refused) {
      const names = event.names?.map(each => each.name), target = event.name || type === "connection" ? subjectOf(event) : "?";
      const key = `${endpoint} ${target}`;
      if (verdict === "denied") remember({...event, names}, endpoint, target, null, event.ts);
      // The query for an alias of a denied name is audited first, and only its answer is refused.
      else if (!isDenied(refusals.get(key) ?? {})) refusals.delete(key);
    }
    // The policy has allowed this query, so only its response tells of the refusal.
    if (event.cause === "budget") remember({...event, reason: "the endpoint has used up its DNS budget"}, endpoint, plain(event.name), null, event.ts);
    if (type === "response" || refused) addLine(event, refused);
  }
  passing.length = Math.min(passing.length, 10 * LINES);
}

// Add an event to the line of its lookup or connection, or begin a new line.
function addLine(event, refused) {
  const target = event.type === "connection" ? targetOf(event) : plain(event.name ?? "?");
  const line = {...event, ...asLookup(event.client, event.name, event.ts), refused, target, key: ++number};
  const isSame = each => each.client === line.client && each.target === target;
  // The answer has shown that the name is an alias of a denied one, so its audited query has not passed.
  if (event.verdict === "denied" && event.by_deny) {
    passing = passing.filter(each => !(isSame(each) && each.verdict === "audited" && line.at - each.triedAt < RETRIES));
  }
  const former = passing.find(isSame);
  if (!former || line.at - former.at > (former.refused ? RETRIES : TYPES)) return passing.unshift(line);
  if (refused && sentBy(former) !== sentBy(line)) return passing.unshift(line);
  // The response to a name whose CNAME is denied comes behind that verdict, which has its line already.
  if (former.verdict === "denied" && line.cause === "policy") return;
  if (refused && former.verdict === line.verdict) return noteRetry(former, line);
  if (!refused && former.verdict === "audited" && !line.cause) return;
  if (refused || former.refused || former.cause || line.cause || former.rcode !== line.rcode) return passing.unshift(line);
  former.addresses = [...new Set([...former.addresses, ...line.addresses])].slice(0, LINES);
}

// A line moves to the top with each retry, or other lookups could push it out of the list while its client still tries.
function noteRetry(line, {at}) {
  line.triedAt = at;
  passing.splice(passing.indexOf(line), 1);
  passing.unshift(line);
}

function showPassing({force} = {}) {
  const isPointedAt = matchMedia("(hover: hover)").matches && listOf("passing").matches(":has(li):hover");
  const isFrozen = isPointedAt || $("pause").ariaPressed === "true";
  setText($("passing-note"), isFrozen ? "frozen" : missed ? "showing a sample" : "");
  missed = 0;
  if (isFrozen && !force) return;
  const found = [...groupVariants(liveLines())].map(group => leadOf(...group)).filter(([line, variants]) =>
    wanted(line.endpoint, wordsOfClient(line.client), whoIs(line), sentBy(line), line.target, line.addresses?.join(" "), alsoAsked(variants)));
  show("passing", found.slice(0, LINES).map(([line, variants]) => ({
    key: line.key, time: clock.format(line.triedAt), who: line.sender?.unit ?? whoIs(line), name: line.target, note: note(line),
    tooltip: [whoIs(line), sentBy(line), line.client, line.target, alsoAsked(variants)].filter(Boolean).join("\n"),
    data: {verdict: line.verdict ?? (line.cause ? "failed" : "allowed")},
  })));
}

function note(event) {
  if (event.verdict) return event.verdict === "denied" ? "refused" : "audited";
  if (event.cause) return event.cause;
  if (event.rcode && event.rcode !== "NOERROR") return event.rcode;
  const [first, ...others] = event.addresses;
  if (first) return `${first}${others.length ? ` +${others.length}` : ""}`;
  return event.qtype ? `no ${event.qtype}` : "passed";  // The answer to an earlier lookup is not known.
}
