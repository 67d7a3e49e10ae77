// The search: it narrows all lists, and asks the daemon who has asked for a name.

const TRACES = {
  lookup: "looked up",
  kept: "address last valid or in use",
  listed: "in its rules: it or dnsproxy asked",
  denied: "refused",
  audited: "passed in audit mode",
  device: "among its last queries; last active",
};

async function search() {
  // A search also changes the lists that stand still.
  for (const showList of [showRefusals, showAudited, showPassing, showEndpoints, showClients, showTotals]) showList({force: true});
  const text = $("find").value.trim(), isCurrent = () => text === $("find").value.trim();
  if (!text) $("askers").hidden = true;
  await pause(TYPING);
  if (!text || !isCurrent()) return;
  const found = await get("/v1/askers", {text});
  if (!isCurrent()) return;
  $("askers").hidden = false;
  setText($("askers-count"), found.length < LINES ? found.length || "" : `the latest ${LINES}`);
  show("askers", found.map(({"endpoint-id": endpoint, client, subject, trace, time}, number) => ({
    key: number, name: plain(subject), who: askerOf({endpoint, client}), data: {trace},
    when: `${TRACES[trace]} · ${time ? dates.format(Date.parse(time)) : "at an unknown time"}`,
  })));
}
