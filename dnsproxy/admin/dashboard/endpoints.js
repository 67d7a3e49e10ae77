// Devices, endpoints and DynDNS records.

let endpoints = [], clients = [];
let hostnames = new Map();  // by address; null for a device without a name
let wide = new Set();       // the keys of endpoints that stand for many devices
let ownAddresses = new Map();  // by the key of an endpoint

function takeDevices(lists) {
  ({endpoints, clients} = lists);
  hostnames = new Map(clients.map(client => [client.address, client.hostname]));
  ownAddresses = new Map(endpoints.map(each => [each["endpoint-id"], each.addresses.join(" ")]));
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

const isAudited = endpoint => endpoint.restricted && (endpoint.audited || endpoint["timed-audit"]);

// What passes in audit mode is no refusal, and needs no decision of its own. So an endpoint has one line for all of it.
function showAudited({force} = {}) {
  if (isStill("audited") && !force) return;
  const keys = endpoints.filter(isAudited).map(each => each["endpoint-id"]).filter(key => wanted(key));
  $("audited").hidden = !keys.length;
  show("audited", keys.slice(0, LINES).map(key => {
    const lines = passing.filter(line => line.endpoint === key && line.verdict === "audited" && line.lookup);
    const latest = [...new Set(lines.map(line => line.lookup))].slice(0, 2).join(", ");
    return {key, name: short(key), about: short(key), facts: latest ? `passed last: ${latest}` : "its traffic passes, and is recorded"};
  }));
}

function tagOf(endpoint) {
  if (isAudited(endpoint)) return "audited";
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

// A record that is "spaced" only waits for the provider's rate limit, which is no fault.
const waitsForTurn = status => status.phase === "spaced" && !status.message;

function phaseOf(status) {
  if (status.phase === "spaced" && status.nextRun) return `next update at ${hours.format(new Date(status.nextRun))}`;
  if (status.phase === "pending" && status.mode === "Dynamic" && !status.message) return "finding the public address";
  if (status.phase === "dns-mismatch") return "wrong in DNS";
  return status.phase;
}

function showRecords(records) {
  $("records").hidden = !records.length;
  show("records", records.map(({spec, status}) => ({
    key: spec.fqdn, name: spec.fqdn, state: [phaseOf(status), status.ipv4, status.ipv6].filter(Boolean).join(" · "),
    data: {well: status.lastResult !== false || waitsForTurn(status)},
  })));
}
