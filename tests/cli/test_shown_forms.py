"""A refused text is told its cause and a form that works. Each test writes what the message says."""

import re
import textwrap
from ipaddress import ip_network

import pytest
from helpers.commands.command_line import TREE
from helpers.router.home import document

from dnsproxy import config
from dnsproxy.errors import DocumentError

SETTINGS = "listen: ['10.1.0.1:53']\nupstream: {servers: [192.0.2.53]}\nfirewall: {inside: [br0]}\n"
CLIENT = "clients: [10.1.0.5]\n"
EVERYBODY = document("Endpoint", "everybody", addresses=["0.0.0.0/0", "::/0"])
DOMAIN = """apiVersion: dyndns.contrib.strato.com/v1alpha1
kind: Domain
metadata: {name: www}
spec: {fqdn: www.example.de, %s, password: {credential: dyndns-password}}
"""


class Site:
    def __init__(self, root, dnsproxy):
        self._folder, self.settings, self._dnsproxy = root / "policies.d", root / "dnsproxy.yaml", dnsproxy
        self._folder.mkdir()
        self.settings.write_text(SETTINGS)

    def write(self, text, name="house.yaml"):
        (self._folder / name).write_text(text)

    def run(self, *words):
        code, out, err = self._dnsproxy(*words, "--config", self.settings)
        return code, out + err

    def refusal(self, text):
        self.write(text)
        code, said = self.run("check")
        assert code == 3, said
        return said

    def accept(self, text):
        self.write(text)
        code, said = self.run("check")
        assert code == 0, said
        return said

    def allows(self, target, client="10.1.0.5"):
        code, said = self.run("why", target, "--files", "-e", client)
        assert code in (0, 1), said
        return code == 0


@pytest.fixture
def site(tmp_path, dnsproxy):
    return Site(tmp_path, dnsproxy)


def shown_file(said):
    """Return the indented lines below a message."""
    return textwrap.dedent("".join(re.findall(r"^  .*\n", said, re.MULTILINE)))


# -- characters that are not what they seem


@pytest.mark.parametrize(
    ("text", "name", "meant"),
    [
        (CLIENT + "allow:\n  - matchName:\xa0example.com\n", "a no-break space (U+00A0)", " "),
        (CLIENT + "allow:\n  - matchName:\u202fexample.com\n", "a narrow no-break space (U+202F)", " "),
        (CLIENT + "allow:\n  -\u2003example.com\n", "an em space (U+2003)", " "),
        (CLIENT + "allow:\u3000[example.com]\n", "an ideographic space (U+3000)", " "),
        (CLIENT + "allow\xa0: [example.com]\n", "a no-break space (U+00A0)", " "),
        (CLIENT + "allow:\n  \u2013 example.com\n", "an en dash (U+2013)", "-"),
        (CLIENT + "allow: ['example.com:80\u221290']\n", "a minus sign (U+2212)", "-"),
        (CLIENT + "allow\uff1a [example.com]\n", "a fullwidth colon (U+FF1A)", ":"),
        (CLIENT + "allow: [\u201c*.example.com\u201c]\n", "a left double quotation mark (U+201C)", '"'),
        (CLIENT + "allow: [\u2019*.example.com\u2019]\n", "a right single quotation mark (U+2019)", "'"),
        (CLIENT + "allow: ['example.com:443\u200b']\n", "a zero width space (U+200B)", ""),
        (CLIENT + "allow\ufeff: []\n", "a zero width no-break space (U+FEFF)", ""),
        ("clients: [10.1.0.5\u200e]\nallow: []\n", "a left-to-right mark (U+200E)", ""),
        ("clients:\xa0[10.1.0.5] \n\xa0\n", "a no-break space (U+00A0)", None),
        (
            "apiVersion: dnsproxy/v1\xad\nkind: Endpoint\nmetadata: {name: a}\nspec: {addresses: [10.1.0.5]}",
            "a soft hyphen (U+00AD)",
            "",
        ),
        (CLIENT + "\u0430llow: []\n", "a cyrillic small letter a (U+0430)", None),
    ],
    ids=ascii,
)
def test_a_character_that_is_not_what_it_seems_is_named(site, text, name, meant):
    said = site.refusal(text)
    assert name in said
    if meant is not None:
        assert {"": "remove it", " ": "with a normal space"}.get(meant, f"with {meant!r}") in said
        site.accept(text.replace(chr(int(name[-5:-1], 16)), meant))


def test_such_a_character_is_named_in_the_settings_and_in_a_list(site):
    site.write("example.com\uff1a443\n", "names.txt")
    assert site.refusal(CLIENT + "allow: [{file: names.txt}]").count("a fullwidth colon") == 1
    site.settings.write_text("cache:\n  minimum_ttl:\xa060\n")
    assert "a no-break space (U+00A0)" in site.refusal(CLIENT + "allow: []")


@pytest.mark.parametrize(
    "text", ["# \u201cours\u201d\nallow: [", "allow: [  # a \u2013 b", "allow: ['stra\xdfe.example:x']"]
)
def test_comments_and_ordinary_letters_are_not_blamed(site, text):
    assert "U+" not in site.refusal(CLIENT + text)


# -- quotes


@pytest.mark.parametrize("field", ['interval: "5"', "enabled: 'true'", 'families: "[ipv4]"'])
def test_quotes_around_a_value_of_a_domain_are_named(site, field):
    assert "write it without quotes" in site.refusal(DOMAIN % field)
    assert "without quotes" not in site.refusal(DOMAIN % "interval: soon")
    site.write(DOMAIN % re.sub("['\"]", "", field))
    assert field.partition(":")[0] not in site.run("check")[1]


def test_quotes_around_any_number_or_switch_of_the_settings_are_named():
    sections = config.Config().model_dump(by_alias=True, warnings=False)
    plain = [
        (section, key, str(value).lower())
        for section, values in sections.items()
        if isinstance(values, dict)
        for key, value in values.items()
        if isinstance(value, int | float)
    ]
    assert len(plain) > 20
    for section, key, value in plain:
        with pytest.raises(DocumentError, match="write it without quotes"):
            config.read(f'{section}: {{{key}: "{value}"}}', "f")


# -- several ports


@pytest.mark.parametrize(
    ("entry", "meant"),
    [
        ("example.com:80,443", '"example.com:80", "example.com:443"'),
        ("example.com:80, 443", '"example.com:80", "example.com:443"'),
        ("example.com:80 443", '"example.com:80", "example.com:443"'),
        ("example.com:{80,443}", '"example.com:80", "example.com:443"'),
        ("example.com: 80,443", '"example.com:80", "example.com:443"'),
        ("example.com: [80, 443]", '"example.com:80", "example.com:443"'),
        ("example.com:80,443/tcp", '"example.com:80/tcp", "example.com:443/tcp"'),
        ("example.com:80;443/TLS;ping", '"example.com:80", "example.com:443/TLS", "example.com:ping"'),
    ],
)
def test_several_ports_become_several_entries(site, entry, meant):
    assert site.refusal(f"{CLIENT}allow:\n- {entry}\n").strip().endswith(meant.replace(", ", " and "))
    site.accept(f"{CLIENT}allow: [{meant}]")
    assert [site.allows(f"example.com:{port}") for port in (80, 443, 22)] == [True, True, False]


@pytest.mark.parametrize("key", ["allow", "deny"])
@pytest.mark.parametrize("subject", ["192.0.2.0/24", "[2001:db8::1]"])
@pytest.mark.parametrize("form", ["\n- '{}:80,443'", " ['{}:80',443]"])
def test_so_do_those_of_an_address(site, key, subject, form):
    meant = f'"{subject}:80", "{subject}:443"'
    assert meant.replace(", ", " and ") in site.refusal(f"{CLIENT}{key}:{form.format(subject)}")
    site.accept(f"{CLIENT}{key}: [{meant}]")


@pytest.mark.parametrize(
    ("entries", "meant"),
    [
        ("[a.test, example.com:80,443/TCP]", '"example.com:80/TCP" and "example.com:443/TCP"'),
        ("[example.com:80,8000-8010]", "NAME:8000-8010"),
        ("[{name: example.com, ports: '80,443'}]", "write [80, 443]"),
        ("[example.com:80,443,8000-8010,ping]", '"example.com:8000-8010" and "example.com:ping"'),
        ("[{name: example.com, ports: '80,443/tcp'}]", "[80/tcp, 443/tcp]"),
        ("[{name: example.com, ports: 443}]", "write [443]"),
        ("[{name: example.com, ports: ['80,443']}]", "[80, 443]"),
    ],
)
def test_so_do_ports_in_other_places(site, entries, meant):
    assert meant in site.refusal(f"{CLIENT}allow: {entries}")


@pytest.mark.parametrize("entries", ["['example.com:80,443']", "[example.com:80,443]"])
def test_a_denied_name_is_not_advised_to_have_ports(site, entries):
    said = site.refusal(f"{CLIENT}deny: {entries}")
    assert ("write example.com without a port" in said, '"example.com:443"' in said) == (True, False)


# -- a policy in a list


@pytest.mark.parametrize("second_key", ["  allow", "- allow"])
def test_a_short_policy_in_a_list_is_shown_without_it(site, second_key):
    site.accept(shown_file(site.refusal(f"- {CLIENT}{second_key}: ['*.example.com:443']\n")))
    assert [site.allows(name) for name in ("a.example.com:443", "example.org")] == [True, False]


def test_a_key_that_several_items_have_keeps_all_its_entries(site):
    items = "- allow: ['*.test']\n- deny: [a.test]\n- deny: [b.test]\n- allow: [b\xfccher.example]\n"
    shown = shown_file(site.refusal(f"- {CLIENT}{items}"))
    assert "b\xfccher.example" in shown
    site.accept(shown)
    assert [site.allows(name) for name in ("a.test", "b.test", "c.test")] == [False, False, True]


def test_several_short_policies_in_a_list_need_a_file_each(site):
    said = site.refusal(f"- {CLIENT}  allow: [a.test]\n- clients: [10.1.0.6]\n  allow: [b.test]\n")
    assert "a file of its own" in said
    site.accept(shown_file(said))
    assert [site.allows(name) for name in ("a.test", "b.test")] == [True, False]


def test_objects_in_a_list_are_not_quoted_since_one_may_be_a_secret(site):
    said = site.refusal("- {apiVersion: v1, kind: Secret, stringData: {password: sesame}}\n")
    assert ("`---`" in said, "sesame" in said) == (True, False)


# -- all but one machine


@pytest.mark.parametrize("key", ["except", "exclude"])
@pytest.mark.parametrize("rules", ["deny: [ads.example.com]", "allow: [example.com]"])
@pytest.mark.parametrize(
    ("network", "excepted", "free", "other"),
    [
        ("10.1.0.0/24", "[10.1.0.7]", "10.1.0.7", "10.1.0.5"),
        ("10.1.0.0/24", "10.1.0.16/28", "10.1.0.17", "10.1.0.5"),
        ("10.1.0.0/24", "['02:00:00:00:00:07']", "02:00:00:00:00:07", "10.1.0.5"),
        ("'fd00:1::/64'", "['fd00:1::7']", "fd00:1::7", "fd00:1::5"),
    ],
)
def test_except_beside_clients_is_shown_the_long_form(site, key, rules, network, excepted, free, other):
    site.write(EVERYBODY, "everybody.yaml")
    site.write(document("Endpoint", "pc", addresses=["10.1.0.9", "fd00:1::9"]), "pc.yaml")
    site.accept(shown_file(site.refusal(f"clients: [{network}]\n{key}: {excepted}\n{rules}\n")))
    clients = free, "10.2.0.5", other, other[:-1] + "9"
    assert [site.allows("ads.example.com", client) for client in clients] == [True, True, False, False]
    assert site.allows("example.com", other)


@pytest.mark.parametrize(
    "clients",
    [
        "clients: [10.1.0.0/24]\nexcept: 10.1.0.7, 10.1.0.8",
        "clients:\n- 10.1.0.0/24\n- except: [10.1.0.7, 10.1.0.8]",
        "clients:\n- 10.1.0.0/24\n- except: 10.1.0.7\n- except: 10.1.0.8",
    ],
)
def test_so_are_other_spellings_of_except(site, clients):
    site.accept(shown_file(site.refusal(f"{clients}\ndeny: [a.test]\n")))
    assert [site.allows("a.test", f"10.1.0.{last}") for last in (7, 8, 9)] == [True, True, False]


def test_the_long_form_says_what_to_do_for_a_machine_with_an_endpoint(site):
    said = site.refusal("clients: [10.1.0.0/24]\nexcept: [10.1.0.7]\ndeny: [a.test]\n")
    assert "has an Endpoint already" in shown_file(said)


@pytest.mark.parametrize("rest", ["except:", "except: [host]", "except: [{a: b}]", "except: [10.1.0.7]"])
def test_an_except_that_leaves_out_no_client_is_shown_no_form_that_fails(site, rest):
    said = site.refusal(f"clients: [host]\n{rest}\nallow: []\n")
    assert ("clients: []" in said, "except: [" in said, "Leave one device out" in said) == (
        False,
        False,
        True,
    )


def test_the_router_guide_leaves_one_device_out(site):
    guide = (TREE / "docs/router.md").read_text().partition("### Leave one device out")[2]
    site.write(EVERYBODY, "everybody.yaml")
    site.write("tracker.example.com\n", "blocked.txt")
    site.write("clients: [192.168.1.20]\nallow: ['**.example.com']", "tv.yaml")
    site.accept(re.search("<<END\n(.*?)END", guide, re.DOTALL)[1])
    clients = "02:00:00:00:00:30", "192.168.1.5", "192.168.1.20"
    assert [site.allows("tracker.example.com", client) for client in clients] == [True, False, False]


def test_except_with_names_is_shown_its_place(site):
    site.write("example.com\ngood.example.com\n", "ads.txt")
    said = site.refusal(CLIENT + "deny: [{file: ads.txt}]\nexcept: [good.example.com]")
    entry = re.search(r"\{file: NAME.*\}", said)[0].replace("NAME", "ads.txt")
    site.accept(f"{CLIENT}deny: [{entry}]")
    assert [site.allows(name) for name in ("good.example.com", "example.com")] == [True, False]


# -- an allowlist of AdGuard Home


@pytest.mark.parametrize("key", ["allow", "resolve"])
@pytest.mark.parametrize("line", ["||games.example^", "|games.example^", "||games.example^$important"])
def test_an_allowlist_without_the_sign_of_exceptions_is_told_to_add_it(site, key, line):
    policy = f"{CLIENT}{key}: [{{file: consoles.txt}}]"
    site.write(f"{line}\n", "consoles.txt")
    assert "put `@@` in front of each line" in site.refusal(policy)
    site.write(f"{line}\n@@||cdn.example^\n", "consoles.txt")
    assert "put `@@` in front of each line" in site.accept(policy)
    assert "is denied" in site.run("why", "games.example", "--files", "-e", "10.1.0.5")[1]
    site.write(f"@@{line}\n", "consoles.txt")
    site.accept(policy)
    assert "is denied" not in site.run("why", "games.example", "--files", "-e", "10.1.0.5")[1]


# -- a range of a link


@pytest.mark.parametrize(
    ("clients", "has_note"),
    [
        ("10.1.0.16/28", True),
        ("'fd00:1::100/120'", True),
        ("10.1.0.5, 10.2.0.0/24", True),
        ("10.1.0.0/24", False),
        ("10.1.0.0/25, 10.1.0.128/25", False),
        ("'fd00:1::/64'", False),
        ("10.9.0.0/28", False),  # This is a whole link, although it is small.
        ("10.8.1.0/24", True),  # This is a part of a large one.
    ],
)
def test_a_range_of_a_link_gets_the_note_on_other_addresses(site, monkeypatch, clients, has_note):
    links = [ip_network("10.9.0.0/28"), ip_network("10.8.0.0/16")]
    monkeypatch.setattr("dnsproxy.explain.check.changed_addresses.networks_of_links", lambda: links)
    site.write(EVERYBODY, "everybody.yaml")
    said = site.accept(f"clients: [{clients}]\nallow: [example.com]")
    assert ("with another address" in said, "MAC address" in said) == (has_note, has_note)
    assert "another address" not in site.accept(f"clients: [{clients}, '02:00:00:00:00:07']\nallow: []")
    assert "another address" not in site.accept(f"clients: [{clients}]\ndeny: [example.com]")
