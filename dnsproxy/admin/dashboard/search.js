// The search: it narrows all lists, and asks the daemon who has asked for a name.
//
// A key refreshes the lists at once, with what the page knows. The daemon's answers can take seconds, and by then the
// user may aim at a row. So they move nothing: further refusals are only offered, and "Who asked" has a fixed height.

const TRACES = {
  lookup: "looked up",
  kept: "address last valid or in use",
  listed: "in its rules: it or dnsproxy asked",
  denied: "refused",
  audited: "passed in audit mode",
  device: "asked",
};

// -- what the user means ------------------------------------------------------------------------------------

let searchText = "";  // the meaning of what is in the field
const wanted = (...texts) => texts.join(" ").toLowerCase().includes(searchText);

// Return a text as the lists spell it. For example, `Bücher.example./shop` becomes xn--bcher-kva.example.
function meaningOf(typed) {
  const text = typed.trim().toLowerCase(), subject = asMac(text) ?? asHost(text) ?? text;
  // The dot of `10.1.` is no final one: it keeps 10.10.0.1 out.
  return /^[\d.]+$/.test(subject) ? subject : plain(subject);
}

// These are the spellings that a policy file takes too.
function asMac(text) {
  if (/^[\da-f]{1,2}([:-][\da-f]{1,2}){5}$/.test(text)) return text.split(/[:-]/).map(byte => byte.padStart(2, "0")).join(":");
  const withColons = () => text.match(/[\da-f]{2}/g).join(":");
  if (/^([\da-f]{4}([.-][\da-f]{4}){2}|[\da-f]{6}-[\da-f]{6})$/.test(text)) return withColons();
  // Twelve digits in a row may as well be the ID of a container, or a label of a name.
  if (/^[\da-f]{12}$/.test(text) && knownMacs.has(withColons())) return withColons();
}

// The browser's parser of URLs also shortens an IPv6 address, and encodes an international name.
function asHost(text) {
  if (text.includes("://")) return hostOf(text);
  if (/^[\da-f]*:[\da-f:]+$/.test(text)) return hostOf(`${location.protocol}//[${text}]`);
  // Without a scheme, only a name with a domain counts, because `default/tv` and `10.1.0.0/24` have a slash too.
  if (/^[^/:\s]+\.\p{L}{2,}\.?(\/|$)/u.test(text) && /[/\P{ASCII}]/u.test(text)) return hostOf(`${location.protocol}//${text}`);
}

function hostOf(url) {
  try {
    return new URL(url).hostname.replace(/^\[|\]$/g, "") || undefined;
  } catch {
    return undefined;  // The user has not finished typing it.
  }
}

// -- the results --------------------------------------------------------------------------------------------

async function search() {
  const text = searchText = meaningOf($("find").value), isCurrent = () => text === searchText;
  for (const showList of [showRefusals, showAudited, showPassing, showEndpoints, showClients, showTotals]) showList({force: true});
  awaitAskers();
  refresh();
  await pause(TYPING);
  if (!isCurrent()) return;
  const refused = await getRefused();
  if (!isCurrent()) return;
  receive(refused);
  if (!text) return;
  const found = await getAskers(text);
  if (isCurrent()) showAskers(found);
}

function awaitAskers() {
  show("askers", []);
  $("askers").hidden = !searchText;
  $("askers").ariaBusy = true;
  setText($("askers-count"), "searching …");
}

async function getAskers(text) {
  // The daemon's traces have the IP address of a device, and not its name or its MAC address.
  const devices = [...hostnames.keys()].filter(address => wanted(hostnames.get(address)) || macs.get(address) === text).slice(0, TOP);
  const answers = await Promise.all([text, ...devices].map(text => get("/v1/askers", {text})));
  const distinct = new Map(answers.flat().map(row => [`${row["endpoint-id"]} ${row.client} ${row.subject}`, row]));
  return [...distinct.values()].sort((a, b) => (b.time ?? "").localeCompare(a.time ?? "")).slice(0, LINES);
}

function showAskers(found) {
  $("askers").ariaBusy = false;
  setText($("askers-count"), found.length < LINES ? found.length || "" : `the latest ${LINES}`);
  show("askers", found.map(({"endpoint-id": endpoint, client, subject, trace, time}, number) => ({
    key: number, name: plain(subject), who: askerOf({endpoint, client}), data: {trace},
    when: `${TRACES[trace]} · ${time ? dates.format(Date.parse(time)) : "at an unknown time"}`,
  })));
}
