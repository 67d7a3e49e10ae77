// Devices, endpoints and DynDNS records.

let endpoints = [], clients = [];
let hostnames = new Map();  // by address; null for a device without a name
let wide = new Set();       // the keys of endpoints that stand for many devices

function takeDevices(lists) {
  ({endpoints, clients} = lists);
  hostnames = new Map(clients.map(client => [client.address, client.hostname]));
  const isNetwork = address => /\/\d+$/.test(address) && !address.endsWith(address.includes(":") ? "/128" : "/32");
  wide = new Set(endpoints.filter(each => each.addresses.some(isNetwork)).map(each => each["endpoint-id"]));
}

// Return the name for the sender of an event: its own endpoint's, its own, or its address.
function whoIs({endpoint, client}) {
  if (!client || (endpoint && !wide.has(endpoint))) return short(endpoint);
  return hostnames.get(client) || client;
}

const hasNewDevice = () => passing.some(({endpoint, client}) => wide.has(endpoint) && !hostnames.has(client));

function showClients({force} = {}) {
  if (isStill("clients") && !force) return;
  const found = clients.filter(client => wanted(client.hostname, client.address, client.mac, client["endpoint-id"], ...client.names));
  $("clients").hidden = !clients.length;
  setText($("clients-count"), `${found.length > LINES ? `${LINES} of ` : ""}${found.length} without their own endpoint`);
  show("clients", found.slice(0, LINES).map(client => ({
    key: client.address, name: client.hostname || client.address, about: client.address,
    facts: [client.hostname && client.address, client.mac, short(client["endpoint-id"]), ago(client["last-time"])].filter(Boolean).join(" · "),
    names: client.names.map(plain).join(", ") || "no queries to the proxy",
  })));
}

function tagOf(endpoint) {
  if (endpoint["timed-audit"]) return "audited";
  if (endpoint.restricted) return "";
  return endpoint.caveat ? "not restricted" : "no policy";
}

function showEndpoints() {
  const found = endpoints.filter(each => wanted(each["endpoint-id"], ...each.addresses, ...each.units, ...each.users, ...Object.values(each.labels)));
  found.sort((a, b) => b.names - a.names);
  setText($("endpoints-count"), found.length > LINES ? `${LINES} of ${found.length}` : found.length);
  show("endpoints", found.slice(0, LINES).map(each => ({
    key: each["endpoint-id"], name: short(each["endpoint-id"]), tag: tagOf(each),
    use: each.names ? count(each.names, "name", "names") : "nothing yet",
  })));
}

function showRecords(records) {
  $("records").hidden = !records.length;
  show("records", records.map(({spec, status}) => ({
    key: spec.fqdn, name: spec.fqdn, state: [status.phase, status.ipv4, status.ipv6].filter(Boolean).join(" · "),
    data: {well: status.lastResult !== false},
  })));
}

function describeLookup({fqdn, ips, stage}) {
  const lookup = `${plain(fqdn)}: ${ips.join(", ")}`;
  return stage === "leased" ? `uses ${lookup}` : `keeps ${lookup} (${stage})`;
}

function describeUse(use) {
  if (!use) return "";
  const last = use["last-used"] && `last used ${ago(use["last-used"])}`;
  if (use.unknown) return ` · ${last ? `${last}, other ` : ""}use unknown: ${use.unknown}`;
  const since = use["watched-since"] ? `, watched since ${use["watched-since"].slice(0, 10)}` : "";
  return ` · ${last || "never used"}${since}`;
}

async function showEndpoint(key) {
  const isWanted = newTurn();
  const [found, names] = await Promise.all([get(`/v1/endpoints/${key}`), get("/v1/lookups", {endpoint: key})]);
  if (!isWanted()) return;
  const unrestricted = found.rules.some(each => each.kind === "deny") ? "reaches everything that its rules do not deny" : "no policy restricts it";
  const auditing = found["timed-audit"] && "is audited for a time: what its rules lack passes, and is recorded";
  const policy = found.caveat || auditing || (found.restricted ? "reaches nothing but the names that its rules allow" : unrestricted);
  const entryOf = ({policy, path}) => `${policy} ${path}`;
  const uses = new Map(found.uses.map(use => [entryOf(use), use]));
  // Only the entries of lists of names get a line for their lookups, and only if they open nothing.
  const onlyResolves = rule => /\.(resolve|dns)\[\d+\]$/.test(rule.path);
  const rules = found.rules.filter(rule => rule.kind !== "resolve" || onlyResolves(rule)).map(rule => {
    const verb = {connect: "may reach", resolve: "may look up", deny: "deny"}[rule.kind];
    const ports = rule.ports ? ` on ${rule.ports.join(", ") || "no port"}` : "";
    return `${verb} ${rule.text}${ports} (${rule.policy})${describeUse(uses.get(entryOf(rule)))}`;
  });
  const isEnforced = found.restricted && !found.audited && !found.caveat;
  openDialog({
    act: isEnforced ? "Audit 30 min" : "", done: () => audit(key),
    about: [...found.addresses.map(each => each.replace(/\/(32|128)$/, "")), ...found.units, ...found.users].join(", "), answer: short(key),
    evidence: [policy, ...rules.slice(0, 10 * LINES), ...names.slice(0, LINES).map(describeLookup)],
  });
}
