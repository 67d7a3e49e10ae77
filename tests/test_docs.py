"""The documentation is run: YAML blocks are checked, commands are executed, links lead somewhere.

A block's first word says what it is:

    ```yaml       documents or settings that check; directly followed by a block of `text`, ones that do not
                  check, and the text is what is said of them
    ```console    `$ dnsproxy ...` lines that are run; each line of output below has to begin a line of what
                  they print; `$ echo $?` shows the exit code
    ```sh         commands for a person, parsed only
    ```text       anything else
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import pytest
import yaml
from helpers.commands.admin_world import World
from helpers.patience import PATIENCE
from helpers.policies.editor import errors_in

from dnsproxy import config
from dnsproxy.admin.metrics import Reader
from dnsproxy.cli import diff
from dnsproxy.errors import DnsproxyError, DocumentError
from dnsproxy.observe import querylog
from dnsproxy.proxy.events import RequestEvent, ResponseEvent
from dnsproxy.sources.documents.loading import load

if TYPE_CHECKING:
    from collections.abc import Iterator

TREE = Path(__file__).parent.parent
PAGES = sorted([*TREE.glob("*.md"), TREE / "bench/README.md", *(TREE / "docs").rglob("*.md")])
LANGUAGES = {"yaml", "console", "sh", "text", "json", "nft", "python", "mermaid"}


class Block(NamedTuple):
    """One fenced block of a page."""

    page: Path
    line: int
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page.relative_to(TREE)}:{self.line}"


def blocks(page: Path) -> list[Block]:
    found = []
    opened: tuple[int, str] | None = None
    lines: list[str] = []
    for number, line in enumerate(page.read_text().splitlines(), 1):
        if not line.startswith("```"):
            lines.append(line)
        elif opened is None:
            opened, lines = (number, line.removeprefix("```").strip()), []
        else:
            found.append(Block(page, *opened, "\n".join(lines) + "\n"))
            opened = None
    assert opened is None, f"{page}: the block at line {opened[0]} has no end"
    return found


BLOCKS = [block for page in PAGES for block in blocks(page)]


def of(*languages: str) -> pytest.MarkDecorator:
    # These steps depend on each other, so test_tutorial.py and test_tour.py in system/ run them.
    in_order = ("exec.md", "console"), ("tour.md", "console")
    chosen = [
        each
        for each in BLOCKS
        if each.language in languages and (each.page.name, each.language) not in in_order
    ]
    return pytest.mark.parametrize("block", chosen, ids=str)


@pytest.mark.parametrize("block", BLOCKS, ids=str)
def test_every_block_says_what_it_is(block):
    assert block.language in LANGUAGES


def refusal(block: Block) -> str | None:
    """Return the text block that directly follows a block."""
    after = block.line + block.text.count("\n") + 3  # its last line, and an empty one
    return next(
        (
            each.text
            for each in BLOCKS
            if (each.page, each.line, each.language) == (block.page, after, "text")
        ),
        None,
    )


def check(block: Block, file: str) -> None:
    """Check a YAML block as what it is: documents if it has kinds, else settings."""
    if "\nkind:" in block.text or block.text.startswith("clients:"):
        load([(file, block.text)])
        assert errors_in(block.text, "documents.json") == []
    elif block.text.startswith(("services:", "- hosts:", "groups:")) or "\njobs:" in block.text:  # not ours
        yaml.safe_load(block.text)
    else:
        config.read(block.text, file)
        assert errors_in(block.text, "settings.json") == []


@of("yaml")
def test_yaml_checks_or_is_refused_in_these_words(block):
    said = refusal(block)
    if said is None:
        check(block, str(block))
        return
    with pytest.raises(DocumentError) as refused:
        check(block, said.partition(":")[0])
    assert sorted(str(refused.value).splitlines()) == sorted(said.splitlines())


@of("sh")
def test_shell_commands_parse(block):
    assert subprocess.run(["bash", "-n"], input=block.text, text=True, check=False).returncode == 0


# -- commands -------------------------------------------------------------------------------------------

NOT_HERE = {"run", "demo"}  # they serve until stopped, or need namespaces; tests/e2e has them


def steps(block: Block) -> list[tuple[list[str], list[str]]]:
    """Return (words of a command, lines of output) of a console block."""
    found: list[tuple[list[str], list[str]]] = []
    for line in block.text.splitlines():
        if line.startswith("$ "):
            found.append((shlex.split(line.removeprefix("$ "), comments=True), []))
        else:
            found[-1][1].append(line)
    return found


@pytest.fixture
def desk(tmp_path):
    """A folder as the pages have it."""
    (tmp_path / "config").symlink_to(TREE / "config")
    (tmp_path / "policies.d").symlink_to(TREE / "config" / "policies.d")
    return tmp_path


def execute(words: list[str], folder: Path) -> subprocess.CompletedProcess[str]:
    environment = {
        **os.environ,
        "PYTHONPATH": str(TREE),
        "DNSPROXY_CONFIG": str(TREE / "config" / "dnsproxy.yaml"),
    }
    command = [sys.executable, "-m", *words]
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False, timeout=PATIENCE
    )


@of("console")
def test_commands_print_what_the_page_says(block, desk):
    last = 0
    for words, expected in steps(block):
        if words[:2] == ["echo", "$?"]:
            assert expected == [str(last)]
        elif words[0] == "dnsproxy" and words[1] not in NOT_HERE:
            done = execute(words, desk)
            last = done.returncode
            printed = (done.stdout + done.stderr).splitlines()
            for line in expected:
                assert any(shown.startswith(line) for shown in printed), f"{line!r} is not in {printed}"
            if expected == []:
                assert done.returncode == 0, done.stderr


def test_the_pages_show_the_commands():
    shown = {
        words[1]
        for block in BLOCKS
        if block.language == "console"
        for words, _ in steps(block)
        if len(words) > 1
    }
    assert {"check", "why"} <= shown


# -- links ----------------------------------------------------------------------------------------------


def headings(page: Path) -> list[str]:
    prose = re.sub(r"(?ms)^```.*?^```", "", page.read_text())  # A comment in a block looks like a heading.
    return re.findall(r"^#+ (.*)$", prose, re.MULTILINE)


def anchor_of(heading: str) -> str:
    """Return the anchor of a heading as forges make it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def anchors(page: Path) -> set[str]:
    former = re.findall(r'<a id="([^"]+)">', page.read_text())  # of headings that were reworded
    return {*former, *map(anchor_of, headings(page))}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(TREE)))
def test_links_lead_somewhere(page):
    links = re.findall(r"\]\(([^)\s]+)\)", page.read_text())
    pictures = re.findall(r'\bsrc(?:set)?="([^"]+)"', page.read_text())
    for target in links + pictures:
        if target.startswith(("http:", "https:")):
            continue
        path, _, anchor = target.partition("#")
        file = (page.parent / path).resolve() if path else page
        assert file.exists(), f"{page.name} -> {target}"
        if anchor:
            assert anchor in anchors(file), f"{page.name} -> {target}"


def texts_that_can_name_a_page() -> Iterator[tuple[Path, str]]:
    """Yield each file of the repository with its text, in which a sentence has no line break."""
    files = [*TREE.glob("*")]
    for folder in "dnsproxy", "config", "docs", "tools", "bench", "tests", ".ci", ".github":
        files += (TREE / folder).rglob("*")
    for file in files:
        path = file.relative_to(TREE)
        # The copies of earlier releases name the pages of their own manuals.
        is_frozen = re.match(r"tests/(releases/|.*-\d+\.\d+\.\d+/)", str(path))
        if file.is_file() and not is_frozen and file.suffix not in {".pyc", ".png"}:
            # The next line may go on with a comment, or with the next piece of a Python string.
            yield path, re.sub(r"\s*(?:'\n\s*f?'|\n\s*#?\s*)", " ", file.read_text(errors="replace"))


def test_pages_and_sections_exist_that_messages_and_comments_name():
    page = r"(?P<page>docs/[\w/-]+\.md)"
    section = r'"(?P<section>[A-Z0-9][^"]{,60})"'
    phrases = (
        rf"(?<![\w/]){page}(?:#(?P<section>[\w-]+))?",
        rf"{section} (?:in|of) {page}",
        rf'{page} [^."]{{,60}}under {section}',
    )
    named = {
        (str(file), found["page"], found["section"] or "")
        for file, text in texts_that_can_name_a_page()
        if "docs/" in text
        for phrase in phrases
        for found in re.finditer(phrase, text)
    }
    assert any(file.startswith("dnsproxy/") and title for file, _, title in named)
    missing = [
        f"{file} names {name} {title}"
        for file, name, title in sorted(named)
        if not (TREE / name).exists() or (title and anchor_of(title) not in anchors(TREE / name))
    ]
    assert not missing, "\n".join(missing)


def test_the_map_names_every_page():
    index = (TREE / "docs" / "README.md").read_text()
    for page in (TREE / "docs").glob("*.md"):
        assert page.name == "README.md" or f"({page.name})" in index, page.name
    notes = (TREE / "docs" / "design" / "README.md").read_text()
    for page in (TREE / "docs" / "design").glob("*.md"):
        assert page.name == "README.md" or page.name in notes, page.name


# -- the first screen, and what the tables promise ------------------------------------------------------


def test_the_readme_begins_with_both_commands_and_the_sample_policy_and_then_has_the_guides():
    lines = (TREE / "README.md").read_text().splitlines()
    first, second = "\n".join(lines[:45]), "\n".join(lines[45:90])
    introduction, _, policy = first.partition("```yaml\n")
    excerpt = policy.partition("```")[0]
    assert "matchPattern" in excerpt
    assert excerpt in (TREE / "config/host/policies.d/names.yaml").read_text()
    assert "make run" in introduction
    assert "make test" in introduction
    assert "pipx install ." in second
    for guide in "sets", "exec", "router", "host", "containers", "kubernetes", "dyndns":
        assert f"docs/{guide}.md" in second


def test_the_reference_has_every_metric():
    metrics = (TREE / "docs" / "metrics.md").read_text()
    for metric in Reader(World().state, per_endpoint=True).collect():
        assert re.search(f"`{metric.name.removeprefix('dnsproxy_')}(_total)?[`{{]", metrics), metric.name


def test_exit_codes_in_the_manual_are_those_of_the_code():
    manual = (TREE / "docs" / "commands.md").read_text()
    told = {int(code) for code in re.findall(r"^\| (\d) \|", manual, re.MULTILINE)}
    classes = [DnsproxyError, *DnsproxyError.__subclasses__()]
    assert told == {2, *diff.EXIT_CODES.values()} | {each.exit_code for each in classes}


def test_fields_of_events_in_the_manual_are_those_of_the_code():
    manual = (TREE / "docs" / "metrics.md").read_text()
    client = b"\x7f\x00\x00\x01"
    for kind, sample in {
        "request": RequestEvent(0.0, "", client, stream=False, name=None, qtype=1, verdict=None),
        "response": ResponseEvent(0.0, "", client, False, None, 1, 0, (), (), None, 0.0, 0.0, "", "", ()),
    }.items():
        row = next(line for line in manual.splitlines() if line.startswith(f"| `{kind}` |"))
        written = re.findall(r'"(\w+)":', querylog.render(sample, 0.0))
        assert re.findall(r"`(\w+)`", row.partition("|")[2].partition("|")[2]) == written[2:]


def test_messages_in_the_manual_are_those_of_the_code():
    source = "\n".join(path.read_text() for path in (TREE / "dnsproxy").rglob("*.py"))
    manual = (
        (TREE / "docs" / "troubleshooting.md")
        .read_text()
        .partition("\n## Messages\n")[2]
        .partition("\n## ")[0]
    )
    told = [line.split("`")[1] for line in manual.splitlines() if line.startswith("| `")]
    assert len(told) > 5
    for message in told:
        for part in message.split("..."):
            assert part.strip() in source, message
