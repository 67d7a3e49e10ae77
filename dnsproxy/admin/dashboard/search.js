// The search: it narrows all lists, and asks the daemon who has asked for a name.

const TRACES = {
  lookup: "looked up",
  kept: "address last valid or in use",
  listed: "in its rules: it or dnsproxy asked",
  denied: "refused",
  audited: "passed in audit mode",
  device: "asked",
};

async function search() {
  for (const showList of [showRefusals, showAudited, showPassing, showEndpoints, showClients, showTotals]) showList({force: true});
  refresh();
  const text = searchText(), isCurrent = () => text === searchText();
  if (!text) $("askers").hidden = true;
  await pause(TYPING);
  if (!isCurrent()) return;
  const refused = await getRefused();
  if (!isCurrent()) return;
  receive(refused);
  refresh();
  if (!text) return;
  // The daemon's traces have the address of a device, and not its name.
  const devices = [...hostnames].filter(([, hostname]) => wanted(hostname)).slice(0, TOP).map(([address]) => address);
  const answers = await Promise.all([text, ...devices].map(text => get("/v1/askers", {text})));
  const distinct = new Map(answers.flat().map(row => [`${row["endpoint-id"]} ${row.client} ${row.subject}`, row]));
  const found = [...distinct.values()].sort((a, b) => (b.time ?? "").localeCompare(a.time ?? "")).slice(0, LINES);
  if (!isCurrent()) return;
  $("askers").hidden = false;
  setText($("askers-count"), found.length < LINES ? found.length || "" : `the latest ${LINES}`);
  show("askers", found.map(({"endpoint-id": endpoint, client, subject, trace, time}, number) => ({
    key: number, name: plain(subject), who: askerOf({endpoint, client}), data: {trace},
    when: `${TRACES[trace]} · ${time ? dates.format(Date.parse(time)) : "at an unknown time"}`,
  })));
}
