"""Every way in gives the same verdict on an edit, and a restart does not apply what a reload has refused."""

import asyncio
import json
import random
import socket
import subprocess
import sys
from ipaddress import ip_address

import pytest
from helpers.commands.program import free_port, run
from helpers.router.home import document
from helpers.variants import exhaustive_after

from dnsproxy import DocumentError, Endpoint, Policies, serve
from dnsproxy.daemon import last_rules
from dnsproxy.sources import inputs
from dnsproxy.wire import names

pytestmark = pytest.mark.network

SET = "4#inet#mine#allowed"
NAMES = [f"n{number}.test" for number in range(4)]
MANY_PORTS = [f"big.test:{first}-{first + 255}" for first in range(1, 25_601, 256)]

# Each of these changes the content of a short file so that it has one flaw more.
FLAWS = {
    "matches nothing": lambda file: file["deny"].append(f"ads{len(file['deny'])}.txt"),
    "no machine": lambda file: file["clients"].append("0.0.0.0"),
    "server names in a set": lambda file: file["allow"].append("tls.test:443/TLS"),
    "a denied port in a set": lambda file: file["deny"].append("0.0.0.0/0:25"),
    "a denial beside a shared set": lambda file: file["deny"].append("20.1.0.0/16"),
    "too large": lambda file: file["allow"].extend(MANY_PORTS),
}
MISTAKES = [*FLAWS, "error page", "mistyped label"]
HANDOVERS = ["file", "denial", "allowed name"]  # what moves from old.yaml into the file that gets a flaw


class Files:
    """The content of a policy folder, which `write` puts on the disk."""

    def __init__(self):
        self.short = {
            name: {"clients": [f"10.0.{number}.1"], "set": [SET], "allow": ["a.test"], "deny": ["ads.test"]}
            for number, name in enumerate(["old.yaml", "tv.yaml", "pc.yaml", "ads.json"])
        }
        self.short["old.yaml"]["allow"].append("own.test")
        self.label = "job"
        self.comments = 0

    def edit_harmlessly(self, rolls):
        file = self.short[rolls.choice(list(self.short))]
        file[rolls.choice(["allow", "deny"])].insert(0, rolls.choice(NAMES))
        self.comments = rolls.randrange(3)  # They move all lines.

    def make(self, mistake, rolls, handovers):
        if mistake == "error page":
            self.short["ads.json"] = {"error": "rate limit"}
        elif mistake == "mistyped label":
            self.label = "jbo"
        else:
            file = self.short[rolls.choice(["tv.yaml", "pc.yaml", "ads.json"])]
            if handovers:
                self._hand_over(handovers.pop(), file)
            FLAWS[mistake](file)

    def _hand_over(self, what, taker):
        giver = self.short["old.yaml"]
        taker["clients"] += giver["clients"]
        if what == "file":
            del self.short["old.yaml"]
            return
        key, name = ("deny", "ads.test") if what == "denial" else ("allow", "own.test")
        giver[key].remove(name)
        taker[key].append(name)

    def write(self, folder):
        texts = {name: json.dumps(content, indent=1) for name, content in self.short.items()}
        selector = {"matchLabels": {"app": self.label}}
        texts["job.yaml"] = document("Endpoint", "job", addresses=["10.0.4.1"])
        texts["job.yaml"] += document("EgressPolicy", "job", endpointSelector=selector, allow=["a.test"])
        folder.mkdir(exist_ok=True)
        for name, text in texts.items():
            (folder / ".new").write_text("#\n" * self.comments * name.endswith(".yaml") + text)
            (folder / ".new").replace(folder / name)
        if "old.yaml" not in texts:
            (folder / "old.yaml").unlink(missing_ok=True)


def verdicts(loaded):
    """Return whether each client may ask for each name, and how many names it has."""
    found, asked = [], [*NAMES, "tls.test", "big.test", "own.test"]
    for number in range(5):
        view = loaded.policy.view(endpoint := loaded.endpoints.find(ip_address(f"10.0.{number}.1").packed))
        found += [view.verdict(names.from_text(name)).allowed for name in asked]
        found.append([len(each.denials + each.denied_names) for each in loaded.policy.selecting(endpoint)])
    return found


async def restart(settings):
    loaded, error = await asyncio.to_thread(last_rules.load_at_start, settings)
    await last_rules.RuleRecorder(settings, loaded).flush()
    return loaded, error


async def applies(change):
    try:
        await change
    except DocumentError:
        return False
    return True


@pytest.mark.parametrize("seed", exhaustive_after(2, list(range(8))))
async def test_every_way_in_gives_the_same_verdict_on_an_edit(tmp_path, seed):
    rolls, files, folder = random.Random(seed), Files(), tmp_path / "policies.d"
    has_old_flaw = seed % 2 == 1
    if has_old_flaw:  # It was there before the release that looks for it, so it holds up nothing.
        FLAWS[rolls.choice(["matches nothing", "server names in a set", "too large"])](
            files.short["old.yaml"]
        )
    files.write(folder)
    common = {"upstream": {"servers": ["127.0.0.1:9"], "mark": 0}, "sets": {"backend": "show"}}
    path = tmp_path / "dnsproxy.yaml"
    own = {"state": {"directory": "state"}, "admin": {"socket": "admin.sock"}}
    path.write_text(json.dumps({"listen": [f"0.0.0.0:{free_port()}"], **common, **own}))
    settings = inputs.settings(path)

    async def command(*words):
        return (await asyncio.to_thread(run, *words, "--config", path)).returncode

    embedded = {"listen": [f"0.0.0.0:{free_port()}"], **common}
    async with serve(path) as daemon, serve(embedded, policies=Policies.from_files(folder)) as program:
        in_force, error = await restart(settings)
        assert error is None
        handovers = rolls.sample(HANDOVERS, len(HANDOVERS))
        edits = [*rolls.sample(MISTAKES, len(MISTAKES)), None, None]
        for mistake in rolls.sample(edits, len(edits)):
            good = json.dumps(vars(files))
            if mistake:
                files.make(mistake, rolls, handovers)
            else:
                files.edit_harmlessly(rolls)

            files.write(tmp_path / "copy")
            results = {"diff": await command("diff", tmp_path / "copy") != 3}
            files.write(folder)
            is_checked = await command("check") == 0
            results["reload"] = await applies(daemon.reload())
            results["set_policies"] = await applies(program.set_policies(Policies.from_files(folder)))
            loaded, error = await restart(settings)
            results["start"] = error is None
            assert results == dict.fromkeys(results, mistake is None), mistake
            assert is_checked == (mistake is None and not has_old_flaw), mistake

            if mistake is None:
                in_force = loaded
                continue
            assert verdicts(loaded) == verdicts(in_force), mistake
            # The first restart has stored what it has put in force.
            assert verdicts((await restart(settings))[0]) == verdicts(in_force), mistake
            vars(files).update(json.loads(good))


@pytest.fixture
def shared(tmp_path):
    """Return the settings file of a television whose denial holds, since nobody else fills its set."""
    folder, path = tmp_path / "policies.d", tmp_path / "dnsproxy.yaml"
    folder.mkdir()
    (folder / "tv.yaml").write_text(f"clients: [10.0.1.1]\nset: '{SET}'\nallow: []\ndeny: [10.9.0.0/24]")
    settings = {
        "listen": [f"0.0.0.0:{free_port()}"],
        "upstream": {"servers": ["127.0.0.1:9"], "mark": 0},
        "sets": {"backend": "show"},
        "state": {"directory": "state"},
        "admin": {"socket": "admin.sock"},
    }
    path.write_text(json.dumps(settings))
    return path


async def test_a_reload_refuses_settings_that_add_a_flaw(shared):
    (shared.parent / "policies.d/pc.yaml").write_text(f"clients: [10.0.2.1]\nset: '{SET}'\nallow: [a.test]")
    async with serve(shared) as daemon:
        settings = json.loads(shared.read_text())
        shared.write_text(json.dumps(settings | {"policy": {"private": ["10.8.0.0/24"]}}))
        await daemon.reload()
        shared.write_text(json.dumps(settings | {"policy": {"private": ["10.9.0.0/24"]}}))
        with pytest.raises(DocumentError, match=r"tv\.yaml.*through the shared set"):
            await daemon.reload()


async def test_neither_an_added_endpoint_nor_its_policy_may_open_a_denial(shared):
    def write_policy(name):
        selector = {"matchLabels": {"app": "ci"}}
        text = document("EgressPolicy", "ci", endpointSelector=selector, set=[SET], allow=[name])
        (shared.parent / "ci.yaml").write_text(text)
        (shared.parent / "ci.yaml").replace(shared.parent / "policies.d/ci.yaml")

    write_policy("nas.lan")
    job = Endpoint("job", addresses=["10.0.2.1"], labels={"app": "ci"})
    async with serve(shared) as daemon:
        words = "endpoints", "add", "job", "10.0.2.1", "--label", "app=ci", "--config", shared
        refused = await asyncio.to_thread(run, *words)
        assert "tv.yaml:4 denies to another client" in " ".join(refused.stderr.split())
        with pytest.raises(DocumentError, match="denies to another client"):
            await daemon.set_endpoints([job])

        write_policy("a.test")
        await daemon.reload()
        await daemon.set_endpoints([job])
        write_policy("nas.lan")
        with pytest.raises(DocumentError, match="through the shared set"):
            await daemon.reload()


def test_a_daemon_knows_that_a_socket_unit_lets_clients_reach_it(shared):
    listener = f"127.0.0.1:{free_port()}"
    shared.write_text(json.dumps(json.loads(shared.read_text()) | {"listen": [listener]}))
    folder, copy = shared.parent / "policies.d", shared.parent / "copy"
    (shared.parent / "state").mkdir(mode=0o700)
    asyncio.run(restart(inputs.settings(shared)))
    copy.mkdir()
    everybody = "clients: [0.0.0.0/0]\nallow: [a.test]"
    (folder / "tv.yaml").write_text(everybody)

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as passed:
        passed.bind(("0.0.0.0", 0))
        shell = (
            f'exec 3<&{passed.fileno()}; LISTEN_PID=$$ LISTEN_FDS=1 exec "$0" -m dnsproxy run --config "$1"'
        )
        command = ["/bin/bash", "-c", shell, sys.executable, str(shared)]
        with subprocess.Popen(
            command, pass_fds=[passed.fileno()], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
        ) as daemon:
            try:
                assert any(b'"ready"' in line for line in daemon.stderr)
                (folder / "more.yaml").write_text(everybody)
                (copy / "all.yaml").write_text(everybody)
                for words in ["status"], ["reload"], ["diff", copy]:
                    done = run(*words, "--config", shared)
                    assert "applies to nobody" not in " ".join((done.stdout + done.stderr).split()), words
                    assert done.returncode != 3, words
            finally:
                daemon.terminate()
