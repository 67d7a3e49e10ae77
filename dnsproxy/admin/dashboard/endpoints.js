// Devices, endpoints and DynDNS records.

let endpoints = [], clients = [];
let endpointsByKey = new Map();
let hostnames = new Map();  // by address; null for a device without a name
let macs = new Map();       // by address
let knownMacs = new Set();  // these, and the addresses of all endpoints
let wide = new Set();       // the keys of endpoints that stand for many devices, or for one without a name
let crowded = new Set();    // the keys of those of which a request can single out one machine
let searchWords = new Map();   // the IP addresses, MAC addresses and host names of each endpoint, by its key
let references = new Map();    // likewise

// A row with a button names its endpoint by a reference, and hands that on to its dialogs. If the name goes to another
// device, the row ends, and the daemon refuses whatever is still sent for it.
const referenceTo = key => references.get(key) ?? key;

// The buttons of a refusal are for the device that its line names. Without one, they are for the endpoint.
const recipientOf = ({endpoint, client}) => client && crowded.has(endpoint) ? client : referenceTo(endpoint);

function takeDevices(lists) {
  forgetFormerClients(lists.endpoints);
  endpoints = lists.endpoints;
  endpointsByKey = new Map(endpoints.map(each => [each["endpoint-id"], each]));
  clients = lists.clients.filter(client => !client["has-own-endpoint"]);
  hostnames = new Map(lists.clients.map(client => [client.address, client.hostname]));
  macs = new Map(lists.clients.map(client => [client.address, client.mac]));
  knownMacs = new Set([...macs.values(), ...endpoints.flatMap(each => each.addresses)]);
  searchWords = new Map(endpoints.map(each => [each["endpoint-id"], [calledBy(each["endpoint-id"]), ...each.addresses, ...each.neighbours]]));
  for (const client of lists.clients) if (client["has-own-endpoint"]) searchWords.get(client["endpoint-id"])?.push(client.hostname, client.mac);
  references = new Map(endpoints.map(each => [each["endpoint-id"], each.reference]));
  crowded = new Set(endpoints.filter(each => each["has-many-machines"]).map(each => each["endpoint-id"]));
  const isNetwork = address => /\/\d+$/.test(address) && !address.endsWith(address.includes(":") ? "/128" : "/32");
  wide = new Set(endpoints.filter(each => each.machine || each.addresses.some(isNetwork)).map(each => each["endpoint-id"]));
}

// The name of an endpoint can go to another device, which must not seem to have asked for the former one's names.
function forgetFormerClients(present) {
  const addresses = new Map(present.map(each => [each["endpoint-id"], new Set(each.addresses)]));
  const hasLostAll = each => each.addresses.length && !each.addresses.some(address => addresses.get(each["endpoint-id"])?.has(address));
  const deserted = new Set(endpoints.filter(hasLostAll).map(each => each["endpoint-id"]));
  for (const line of liveLines()) line.isOfFormerClient ||= deserted.has(line.endpoint);
}

// Return the name for the sender of an event: its own endpoint's, its own, or its address.
function whoIs({endpoint, client, isOfFormerClient}) {
  if (!client || (endpoint && !wide.has(endpoint) && !crowded.has(endpoint) && !isOfFormerClient)) return calledBy(endpoint);
  return hostnames.get(client) || client;
}

const wordsOfClient = address => [address, hostnames.get(address), macs.get(address)].join(" ");

const hasNewDevice = () => passing.some(({endpoint, client}) => wide.has(endpoint) && !hostnames.has(client));

// Return one client for each device, with all its `addresses`. An IPv6 address joins the first client with its MAC
// address. IPv4 addresses stay apart, since the devices behind a repeater share one MAC address.
function groupByDevice(rows) {
  const rank = ({address}) => address.startsWith("fe80:") ? 2 : address.includes(":") ? 1 : 0;
  const devices = [], byMac = new Map();
  for (const client of [...rows].sort((a, b) => rank(a) - rank(b))) {
    // A link-local address may belong to another endpoint than the rest, but no traffic is forwarded from it.
    const first = byMac.get(client.mac), isSameEndpoint = first?.["endpoint-id"] === client["endpoint-id"];
    if (first && (rank(client) === 2 || rank(client) === 1 && isSameEndpoint)) {
      first.addresses.push(client.address);
      const [later, earlier] = client["last-time"] > first["last-time"] ? [client, first] : [first, client];
      first.names = [...new Set([...later.names, ...earlier.names])];
      first["last-time"] = later["last-time"];
      continue;
    }
    devices.push({...client, addresses: [client.address]});
    if (client.mac && !first) byMac.set(client.mac, devices.at(-1));
  }
  return devices;
}

function showClients() {
  const found = groupByDevice(clients).filter(client => wanted(client.hostname, ...client.addresses, client.mac, client["endpoint-id"], ...client.names));
  setText($("clients-count"), `${found.length > LINES ? `${LINES} of ` : ""}${found.length} without their own endpoint`);
  // The endpoint of a single machine is called like that machine, so it would tell nothing.
  const networkOf = key => endpointsByKey.get(key)?.machine ? "" : short(key);
  offerRows("clients", found.map(client => ({
    key: `${client.address} ${client.mac}`, source: client, name: client.hostname || client.address, about: client.address,
    facts: [client.hostname && client.address, client.mac, networkOf(client["endpoint-id"])].filter(Boolean).join(" · "),
    names: `${ago(client["last-time"])} · ${client.names.map(plain).join(", ") || "no queries to the proxy"}`,
  })));
}

const isAudited = endpoint => endpoint.restricted && (endpoint.audited || endpoint["timed-audit"]);

// What passes in audit mode is no refusal, and needs no decision of its own. So an endpoint has one line for all of it.
function showAudited() {
  const keys = endpoints.filter(isAudited).map(each => each["endpoint-id"]).filter(key => wanted(key, ...searchWords.get(key)));
  const passed = new Map(keys.map(key => [key, new Set()]));
  for (const {endpoint, verdict, lookup, isOfFormerClient} of passing) {
    if (verdict === "audited" && lookup && !isOfFormerClient) passed.get(endpoint)?.add(lookup);
  }
  offerRows("audited", keys.map(key => {
    const latest = [...passed.get(key)].slice(0, 2).join(", ");
    return {key: referenceTo(key), name: calledBy(key), about: calledBy(key), facts: latest ? `passed last: ${latest}` : "its traffic passes, and is recorded"};
  }));
}

function tagOf(endpoint) {
  if (isAudited(endpoint)) return "audited";
  if (endpoint.restricted) return "";
  if (endpoint.blocks && !endpoint.caveat) return "block list";
  return endpoint.caveat || endpoint["has-policy"] ? "not restricted" : "no policy";
}

function showEndpoints() {
  // A MAC address counts first. So once a device has an endpoint by that, the one for its IP address has no client.
  const takenByMac = new Set(endpoints.flatMap(each => each.machine ? [] : each.neighbours));
  const found = endpoints.filter(each => !takenByMac.has(each.machine)).filter(each => wanted(each["endpoint-id"], ...searchWords.get(each["endpoint-id"]), ...each.units, ...each.users, ...Object.values(each.labels)));
  const ownNames = each => each.names - each.inherited;
  found.sort((a, b) => ownNames(b) - ownNames(a));
  setText($("endpoints-count"), found.length > LINES ? `${LINES} of ${found.length}` : found.length);
  offerRows("endpoints", found.map(each => ({
    key: each.reference, name: calledBy(each["endpoint-id"]), tag: tagOf(each),
    use: ownNames(each) ? count(ownNames(each), "name", "names") : "nothing yet",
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
