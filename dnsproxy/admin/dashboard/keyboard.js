// The keyboard: links that skip to each list, and Escape. A full list of refusals alone has 180 buttons.

function showSkipLinks() {
  const sections = [...document.querySelectorAll("main:not([hidden]) section:not([hidden])")];
  show("skips", sections.map(section => ({key: section.id, title: section.querySelector("h2").firstChild.textContent.trim()})));
  for (const item of listOf("skips").children) item.firstElementChild.href = `#${item.dataset.key}`;
}

function followSkipLink(event) {
  if (!event.target.hash) return;
  event.preventDefault();  // The page takes the part of its address behind # for the code of a login.
  const section = $(event.target.hash.slice(1));
  section.tabIndex = -1;
  section.focus({preventScroll: true});
  section.scrollIntoView({block: "nearest"});
}

// Escape closes what covers the page, one thing at a time. If nothing does, it leads from a list back to the links.
function onEscape(event) {
  if (event.key !== "Escape" || $("dialog").open) return;  // The browser closes a dialog by itself.
  if ($("notice").textContent) tell("");
  else if ($("state").matches(".floating")) pinHeights();
  else if ($("all").contains(document.activeElement)) $("skips").querySelector("a").focus();
  else return;
  event.preventDefault();  // Otherwise the same key would also clear the search.
}
