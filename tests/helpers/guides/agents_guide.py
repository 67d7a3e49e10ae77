"""The commands under "A coding agent" in docs/exec.md, and those in the comments of its file of options."""

import re
import shlex

from helpers.guides.sections import DOCS, section

_SAMPLE = (DOCS.parent / "config/agent.options").read_text()
_COPY, CLAUDE, CODEX, _ = re.findall(r"```sh\n(.*?)\n```", section("exec.md", "A coding agent"), re.DOTALL)

# The test's user has no clone, so a folder with only that file stands in for one.
OPTIONS_FILE = f"""(
clone=$(mktemp -d); cd "$clone"; mkdir config; printf %s {shlex.quote(_SAMPLE)} >config/agent.options
{_COPY}
rm -r "$clone"
)"""
GPG_AGENT, KEYBOXD = (re.sub(r"(?m)^# +", "", each) for each in re.findall(r"(?m)(?:^#   .*\n)+", _SAMPLE))
