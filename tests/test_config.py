"""Settings: what a text means, what is refused and in which words, and that the sample agrees."""

from __future__ import annotations

import re
from ipaddress import ip_network
from pathlib import Path
from textwrap import dedent

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel

from dnsproxy.config import (
    REMOVED,
    Config,
    SocketAddress,
    TableName,
    check_loops,
    is_listener,
    port_clashes,
    read,
    resolv_conf,
    socket_address,
    upstreams_of,
)
from dnsproxy.errors import DocumentError
from dnsproxy.wire import addresses
from dnsproxy.wire.addresses import ServerAddress

TREE = Path(__file__).parent.parent
SAMPLE = TREE / "config" / "dnsproxy.yaml"
FILE = "/etc/dnsproxy/dnsproxy.yaml"


def settings(text: str) -> Config:
    return read(dedent(text), FILE)


def complaints(text: str) -> list[str]:
    """Return the messages that a text gives, without the file they all begin with."""
    with pytest.raises(DocumentError) as caught:
        settings(text)
    return [str(problem).removeprefix(f"{FILE}:") for problem in caught.value.problems]


def keys(model: type[BaseModel], before: str = "") -> dict[str, object]:
    """Return every setting by its dotted key, with its default."""
    found: dict[str, object] = {}
    for name, field in model.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            found |= keys(field.annotation, f"{before}{name}.")
        else:
            found[before + name] = field.get_default(call_default_factory=True, validated_data={})
    return found


def flattened(values: dict, before: str = "") -> set[str]:
    known = keys(Config)
    found: set[str] = set()
    for name, value in values.items():
        here = before + name
        found |= {here} if here in known or not isinstance(value, dict) else flattened(value, f"{here}.")
    return found


# -- the sample and the manual --------------------------------------------------------------------------


def test_the_sample_file_has_every_key_and_its_default():
    text = SAMPLE.read_text()
    assert read(text, FILE).model_dump() == settings("").model_dump()
    uncommented = re.sub(r"(?m)^  # (\w+: \w+)$", r"  \1", text)
    assert read(uncommented, FILE).model_dump() == settings("").model_dump()
    assert flattened(yaml.safe_load(uncommented)) == set(keys(Config))


def test_every_key_of_the_sample_says_why():
    """Each key, or the first of a pair, has a comment right above it."""
    lines = SAMPLE.read_text().splitlines()
    pairs = {"tcp_connections_per_client"}
    for number, line in enumerate(lines):
        key = line.strip().partition(":")[0]
        is_section = line.endswith(":") and not line.startswith(" ")
        if line.strip().startswith("#") or ":" not in line or is_section or key in pairs:
            continue
        assert lines[number - 1].strip().startswith("#"), line


def test_the_manual_has_every_setting_with_its_default_first():
    manual = (TREE / "docs" / "configuration.md").read_text()
    rows = re.findall(r"^\| `([a-z_.]+)` \| `(.+?)`", manual, re.MULTILINE)
    rows = [(key, default) for key, default in rows if not key.startswith(("docker.", "kubernetes."))]
    assert {key for key, _ in rows} == set(keys(Config))
    told: dict[str, object] = {}
    for key, default in rows:
        section, _, name = key.rpartition(".")
        (told.setdefault(section, {}) if section else told)[name] = yaml.safe_load(default)
    assert read(yaml.safe_dump(told), FILE).model_dump() == settings("").model_dump()


# -- what a text means ----------------------------------------------------------------------------------


def test_an_empty_text_means_the_defaults():
    assert read("", FILE).model_dump() == settings("listen: ['127.0.0.1:53', '[::1]:53']").model_dump()
    assert read("# only a comment\n", FILE).sets.hold == 4.0


def test_values_are_plain_and_canonical():
    config = settings(
        """
        listen: ["0.0.0.0:53", "[2001:DB8:0::1]:5353"]
        upstream:
          servers: [192.0.2.1, "2001:db8::2", "::ffff:192.0.2.3"]
          routes: {Corp.example: ["10.0.0.53:54"]}
        policy: {private: [10.0.0.0/8, "fd00::/8"]}
        sets: {table: ip6 my-table_2, hold: 1}
        """
    )
    assert config.listen == [SocketAddress("0.0.0.0", 53), SocketAddress("2001:db8::1", 5353)]
    assert list(map(str, config.upstream.servers)) == ["192.0.2.1:53", "[2001:db8::2]:53", "192.0.2.3:53"]
    assert config.upstream.routes == {"Corp.example": [ServerAddress("10.0.0.53", 54)]}
    assert config.policy.private == [ip_network("10.0.0.0/8"), ip_network("fd00::/8")]
    assert config.sets.table == TableName("ip6", "my-table_2")
    assert config.sets.hold == 1.0


def test_relative_paths_belong_to_the_folder_of_the_settings():
    config = settings(
        "upstream: {zone: demo.zone}\nevents: {file: ../log/events.jsonl}\npolicy: {directory: /srv/p}"
    )
    assert config.upstream.zone == Path("/etc/dnsproxy/demo.zone")
    assert config.events.file == Path("/etc/dnsproxy/../log/events.jsonl")
    assert config.policy.directory == Path("/srv/p")
    assert config.upstream.resolv_conf == Path("/etc/resolv.conf")
    assert settings("events: {file: '-'}").events.file == Path("-")


@pytest.mark.parametrize(
    ("text", "shown", "path"),
    [
        ("https://192.0.2.1#dns.example.com", "https://192.0.2.1:443#dns.example.com", "/dns-query"),
        ("https://[2001:db8::1]:8443/a/secret?b=c", "https://[2001:db8::1]:8443", "/a/secret?b=c"),
        ("https://192.0.2.1/secret{?dns}#A.test.", "https://192.0.2.1:443#a.test", "/secret"),
    ],
)
def test_a_server_over_https_is_shown_without_its_path(text, shown, path):
    config = settings(f"upstream: {{servers: ['{text}']}}")
    [found] = config.upstream.servers
    assert (str(found), found.path) == (shown, path)
    assert path not in repr(config)


@pytest.mark.parametrize(
    "text",
    [
        "https://a.test/secret",
        "https://192.0.2.1#a.test/secret",
        "https://[::1]/a secret",
        "http://[::1]/secret",
        "192.0.2.1/secret#a.test",
        "tls://192.0.2.1/secret#a.test",
        "https:/192.0.2.1/secret",
    ],
)
def test_no_error_quotes_the_path_of_a_server(text):
    with pytest.raises(DocumentError) as caught:
        settings(f"upstream: {{servers: ['{text}']}}")
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "server", "canonical"),
    [
        ("tls://192.0.2.1#DNS.example.com.", ("192.0.2.1", 853, "dns.example.com"), None),
        ("tls://[2001:db8::1]:8853#dns.example.com", ("2001:db8::1", 8853, "dns.example.com"), None),
        ("tls://2001:db8::1", ("2001:db8::1", 853, "2001:db8::1"), "tls://[2001:db8::1]:853"),
        ("tls://192.0.2.1:53", ("192.0.2.1", 53, "192.0.2.1"), "tls://192.0.2.1:53"),
    ],
)
def test_a_server_over_tls_has_the_name_in_its_certificate_or_else_its_address(text, server, canonical):
    [found] = settings(f"upstream: {{servers: ['{text}']}}").upstream.servers
    assert found == ServerAddress(*server)
    assert settings(f"upstream: {{servers: ['{found}']}}").upstream.servers == [found]
    if canonical:
        assert str(found) == canonical


@given(
    st.one_of(st.ip_addresses(v=4), st.ip_addresses(v=6)).filter(
        lambda ip: getattr(ip, "scope_id", None) is None
    ),
    st.integers(1, 65535),
)
def test_an_address_survives_its_text(address, port):
    place = SocketAddress(addresses.to_text(addresses.unmapped(address.packed)), port)
    assert socket_address(str(place)) == place
    assert socket_address(place.address) == SocketAddress(place.address, 53)


@pytest.mark.parametrize(
    "text",
    ["", "localhost", "192.0.2.1:", "192.0.2.1:0", "192.0.2.1:65536", "192.0.2.1:५३", "192.0.2.1:+53", "[::1",
     "[::1]53x", "[::1]:", "::1:x", "192.0.2", "192.0.2.1:53:53", "fe80::1%", "[fd00::1%eth0]:53"],
)  # fmt: skip
def test_what_is_no_address_is_refused_with_the_text_in_the_message(text):
    with pytest.raises(ValueError) as caught:
        socket_address(text)
    assert str(caught.value).startswith(repr(text))


# -- what is refused ------------------------------------------------------------------------------------

REFUSED = [
    ("listens: [127.0.0.1:53]", "1:1: listens: unknown key 'listens': did you mean 'listen'?"),
    (
        "cache: {minimal_ttl: 5}",
        "1:9: cache.minimal_ttl: unknown key 'minimal_ttl': did you mean 'minimum_ttl'?",
    ),
    ("listen: [53]", "1:10: listen[0]: expected an address and a port such as 127.0.0.1:53, as text"),
    (
        "upstream:\n  servers: [dns.example]",
        "2:13: upstream.servers[0]: 'dns.example' is not an IP address with an optional port, such as",
    ),
    (
        "upstream:\n  servers: [tls://dns.example]",
        (
            "2:13: upstream.servers[0]: invalid DNS over TLS server 'tls://dns.example': "
            "expected the address and"
        ),
    ),
    (
        "upstream: {servers: ['192.0.2.1#dns.example.com']}",
        "1:22: upstream.servers[0]: '192.0.2.1#dns.example.com' has a server name, which is only valid for",
    ),
    (
        "upstream: {servers: ['::']}",
        (
            "1:22: upstream.servers[0]: invalid server '::': this is a wildcard address; "
            "use the address of a DNS server"
        ),
    ),
    (
        "upstream: {routes: {Corp.example: [10.0.0.1], corp.example.: [10.0.0.2]}}",
        "1:20: upstream.routes: duplicate domain (case and a trailing dot are ignored): merge the two routes",
    ),
    (
        "upstream: {zone: z, servers: [192.0.2.1]}",
        "1:18: upstream.zone: cannot be combined with `servers` or `routes`: remove either `zone` or those",
    ),
    (
        "upstream: {resolv_conf: null}",
        (
            "1:25: upstream.resolv_conf: no upstream server is configured: "
            "set `servers`, `zone` or `resolv_conf`"
        ),
    ),
    ("cache: {maximum_ttl: 60}", "1:22: cache.maximum_ttl: must be at least `minimum_ttl` (3600 s)"),
    ("upstream: {attempt: 9}", "1:21: upstream.attempt: must be at most `timeout` (4 s), but is 9 s"),
    ("upstream: {mark: '53'}", "1:18: upstream.mark: expected a whole number, found text"),
    ("policy: {deny: servfail}", "1:16: policy.deny: expected 'nxdomain' or 'refused'"),
    (
        "policy: {directory: ''}",
        "1:21: policy.directory: the path is empty: expected the path of a file or directory",
    ),
    (
        "policy: {private: [10.1.0.0/8]}",
        "1:20: policy.private[0]: '10.1.0.0/8' has host bits set beyond /8: write 10.0.0.0/8",
    ),
    (
        "policy: {private: [corp]}",
        "1:20: policy.private[0]: 'corp' is not an address or prefix such as 192.0.2.1, 10.1.0.0/16 or",
    ),
    (
        "sets: {table: dnsproxy}",
        "1:15: sets.table: invalid table 'dnsproxy': expected FAMILY NAME, such as 'inet dnsproxy'",
    ),
    ("sets: {table: inet a;b}", "1:15: sets.table: invalid table 'inet a;b': expected FAMILY NAME, such as"),
    (
        "firewall: {inside: ['br0/1']}",
        "1:21: firewall.inside[0]: invalid interface 'br0/1': expected a name such as br0",
    ),
    ("dns: {servers: [10.0.0.0/8]}", "1:17: dns.servers[0]: '10.0.0.0/8' is not a single IP address"),
    (
        "listen: ['0.0.0.0:53']\nfirewall: {inside: [br0]}\nsets: {backend: show}",
        "3:17: sets.backend: `show` only prints changes, so the firewall would not be loaded",
    ),
    (
        "firewall: {host: true}\nsets: {table: ip mine}",
        "2:15: sets.table: the firewall needs a table for both IPv4 and IPv6",
    ),
    ("sets: {hold: -1}", "1:14: sets.hold: expected at least 0 seconds"),
    ("cache: {minimum_ttl: 1h}", "1:22: cache.minimum_ttl: expected a number of seconds, such as 3600"),
    ("dns: {budget: 10}", "1:15: dns.budget: expected at least 512 bytes an hour"),
    ("firewall: {inside: br0}", "1:20: firewall.inside: expected a list: write [br0]"),
    ("policy: {private: 10.0.0.0/8}", '1:19: policy.private: expected a list: write ["10.0.0.0/8"]'),
    ("dyndns: {hook_command: curl -u secret}", "1:24: dyndns.hook_command: expected a list, found text"),
    (
        "upstream: {servers: ['https://a.test/']}",
        (
            "1:22: upstream.servers[0]: invalid DNS over HTTPS server: expected its address, the path, "
            "and then the name in its certificate, such as https://192.0.2.1/dns-query#dns.example.com"
        ),
    ),
    ("upstream: 127.0.0.1:5353", "1:11: upstream: expected a mapping, found text; for example, upstream: {"),
    ("cache: 5", "1:8: cache: expected a mapping, found a number"),
    ("log: {level: verbose}", "1:14: log.level: expected 'debug', 'info', 'warning' or 'error'"),
    (
        "log: {level: info}\n---\nlog: {level: info}",
        "3:1: the settings file must contain only one YAML document: remove the `---` and merge them",
    ),
    ("server=10.0.0.1", "1:1: expected a mapping, found text: write YAML"),
    ("upstream: {servers: [/lan/10.0.0.1]}", "1:22: upstream.servers[0]: the servers of a domain belong in"),
    ("[]", "1:1: expected a mapping, found a list"),
]


@pytest.mark.parametrize(("text", "message"), REFUSED, ids=[text for text, _ in REFUSED])
def test_a_fault_is_named_with_place_and_expectation(text, message):
    (found,) = complaints(text)
    assert found.startswith(message)


def test_transparent_without_a_firewall_gets_a_note():
    (note,) = settings("firewall: {transparent: true}").notes
    assert "firewall.transparent: this has no effect" in str(note)
    assert settings("firewall: {transparent: true, inside: [br0]}").notes == []


def test_all_faults_are_named_at_once():
    found = complaints("listen: []\ncache: {minimum_ttl: soon}\nlog: {format: xml}")
    assert [line.partition(": ")[2].partition(":")[0] for line in found] == [
        "listen",
        "cache.minimum_ttl",
        "log.format",
    ]


KEYS = st.sampled_from(sorted({part for key in keys(Config) for part in key.split(".")}))
SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8)


@given(
    st.recursive(
        SCALARS,
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=4),
        max_leaves=12,
    )
)
def test_any_value_is_settings_or_a_document_error(value):
    text = yaml.safe_dump(value, allow_unicode=True)
    try:
        config = read(text, FILE)
    except DocumentError as error:
        config = error.problems or None
    assert config is not None


def test_a_removed_setting_is_noted_at_its_line_and_changes_nothing():
    config = settings("upstream:\n  sockets: 8\n  mark: 7\nconntrack:\n  shortest: 5\n")
    sockets, conntrack = map(str, config.notes)
    assert sockets.startswith(
        f"{FILE}:2:3: upstream.sockets: this setting no longer has any effect and can be removed: "
        "dnsproxy always uses 4 sockets"
    )
    assert conntrack.startswith(
        f"{FILE}:4:1: conntrack: this setting no longer has any effect and can be removed: connections are"
    )
    assert config.model_dump() == settings("upstream: {mark: 7}").model_dump()


@pytest.mark.parametrize(
    ("text", "hold", "transparent"),
    [
        ("{}", 4, False),
        ("{sets: {on_timeout: release}, kubernetes: {}}", 1, True),
        ("{sets: {on_timeout: release, hold: 4}, kubernetes: {}, firewall: {transparent: false}}", 4, False),
    ],
)
def test_two_defaults_follow_other_settings_unless_they_are_written(text, hold, transparent):
    config = settings(text)
    assert (config.sets.hold, config.firewall.transparent) == (hold, transparent)


@pytest.mark.parametrize("path", REMOVED, ids=".".join)
def test_no_removed_setting_is_one(path):
    assert ".".join(path) not in keys(Config)
    *section, key = path
    text = f"{{{section[0]}: {{{key}: 1}}}}" if section else f"{{{key}: 1}}"
    assert [note.path for note in settings(text).notes] == [".".join(path)]


# -- ourselves as upstream ------------------------------------------------------------------------------

LOCAL = frozenset(map(addresses.from_text, ("127.0.0.1", "::1", "192.0.2.9", "2001:db8::9")))


@pytest.mark.parametrize(
    ("listener", "server", "loop"),
    [
        ("127.0.0.1:53", "127.0.0.1:53", True),
        ("127.0.0.1:53", "::ffff:127.0.0.1", True),
        ("127.0.0.1:53", "127.0.0.1:5300", False),
        ("127.0.0.1:53", "127.0.0.53:53", False),
        ("[::1]:53", "127.0.0.1:53", False),
        ("0.0.0.0:53", "192.0.2.9:53", True),
        ("0.0.0.0:53", "127.0.0.53:53", True),
        ("0.0.0.0:53", "192.0.2.10:53", False),
        ("0.0.0.0:53", "2001:db8::9", False),
        ("[::]:53", "::1", True),
        ("[::]:53", "192.0.2.9:53", False),
        ("[::]:53", "127.0.0.53:53", False),
        ("[::]:53", "2001:db8::9", True),
        ("[::]:53", "[2001:db8::9]:54", False),
    ],
)
def test_a_server_that_is_a_listener_of_ours(listener, server, loop):
    place = socket_address(server)
    assert is_listener(place, [socket_address(listener)], LOCAL) is loop


def test_a_loop_in_the_settings_is_an_error_at_its_place():
    config = settings(
        """
        listen: ["0.0.0.0:53"]
        upstream:
          servers: [192.0.2.53, 192.0.2.9]
          routes:
            corp.example: ["127.0.0.1:53", "127.0.0.1:5300"]
        """
    )
    with pytest.raises(DocumentError) as caught:
        check_loops(config, LOCAL)
    first, second = map(str, caught.value.problems)
    assert first.startswith(
        f"{FILE}:4:25: upstream.servers[1]: 192.0.2.9:53 is this proxy itself (see `listen`)"
    )
    assert second.startswith(
        f'{FILE}:6:20: upstream.routes["corp.example"][0]: 127.0.0.1:53 is this proxy itself'
    )


@pytest.mark.parametrize(
    "text",
    [
        "upstream: {servers: [192.0.2.53]}",
        "{listen: ['[::]:53'], upstream: {servers: [127.0.0.53]}}",  # our sockets of IPv6 take IPv6 alone
    ],
)
def test_settings_without_a_loop_pass(text):
    assert check_loops(settings(text), LOCAL) is None


# -- resolv.conf ----------------------------------------------------------------------------------------


def test_the_servers_of_a_resolv_conf_in_their_order_and_what_is_left_out():
    text = dedent(
        """
        # made by hand
        ; nameserver 198.51.100.1
        search corp.example
        nameserver 192.0.2.1
        nameserver\t2001:db8::1   # a comment
        options edns0 trust-ad
        nameserver 127.0.0.1
        nameserver 192.0.2.1
        nameserver fe80::1%eth0
        nameserver 192.0.2.2:5353
        nameserver
        nameserver 192.0.2.3
        nameserver 192.0.2.4
        """
    )
    servers, notes = resolv_conf(text, "/etc/resolv.conf", [SocketAddress("127.0.0.1", 53)], LOCAL)
    assert list(map(str, servers)) == [
        "192.0.2.1:53",
        "[2001:db8::1]:53",
        "[fe80::1%eth0]:53",
        "192.0.2.3:53",
        "192.0.2.4:53",
    ]
    assert list(map(str, notes)) == [
        "/etc/resolv.conf:8:1: ignored: 127.0.0.1:53 is this proxy itself",
        "/etc/resolv.conf:11:1: ignored: 'nameserver 192.0.2.2:5353' has no usable address",
        "/etc/resolv.conf:12:1: ignored: 'nameserver' has no usable address",
    ]


NOBODY = "resolv.conf lists no DNS server other than this proxy; set `upstream.servers`"
OURSELVES = "nameserver 127.0.0.1\nnameserver nobody\n"


def test_a_resolv_conf_that_leaves_nobody_to_ask_is_an_error_with_what_was_left_out():
    config = settings("upstream:\n  resolv_conf: resolv.conf\n")
    with pytest.raises(DocumentError) as caught:
        upstreams_of(config, OURSELVES, "resolv.conf", LOCAL)
    assert list(map(str, caught.value.problems)) == [
        f"{FILE}:2:16: upstream.resolv_conf: {NOBODY}",
        "resolv.conf:1:1: ignored: 127.0.0.1:53 is this proxy itself",
        "resolv.conf:2:1: ignored: 'nameserver nobody' has no usable address",
    ]


def test_a_listener_on_all_addresses_is_named_as_the_reason_to_leave_out_systemd_resolved():
    config = settings('listen: ["0.0.0.0:53"]\n')
    with pytest.raises(DocumentError, match=r"systemd-resolved .* single addresses in `listen`"):
        upstreams_of(config, "nameserver 127.0.0.53\n", "resolv.conf", LOCAL)


def test_after_a_reload_a_fault_has_its_place_in_the_new_text():
    old = settings("upstream:\n  resolv_conf: resolv.conf\n")
    new = settings("# a new line\nupstream:\n  resolv_conf: resolv.conf\n")
    merged = old.model_copy().placed_as(new)
    with pytest.raises(DocumentError, match=rf"{FILE}:3:16: upstream.resolv_conf: "):
        upstreams_of(merged, OURSELVES, "resolv.conf", LOCAL)
    with pytest.raises(DocumentError, match=rf"{FILE}:2:16: upstream.resolv_conf: "):
        upstreams_of(old, OURSELVES, "resolv.conf", LOCAL)


def test_routes_are_servers_enough():
    config = settings("upstream: {routes: {corp.example: [10.0.0.53]}}")
    servers, notes = upstreams_of(config, OURSELVES, "resolv.conf", LOCAL)
    assert (servers, len(notes)) == ([], 2)
    assert upstreams_of(config, "nameserver 192.0.2.1", "resolv.conf", LOCAL)[0] == [
        ServerAddress("192.0.2.1")
    ]


@given(st.text(alphabet=st.sampled_from("nameserver 127.0:%[]\n\t#;"), max_size=200))
def test_any_resolv_conf_is_read(text):
    servers, notes = resolv_conf(text, "resolv.conf", [], LOCAL)
    assert len(servers) + len(notes) <= len(text.splitlines())


def test_a_route_with_a_star_is_refused_with_what_to_write():
    with pytest.raises(DocumentError, match="remove the wildcard"):
        read('upstream: {servers: [192.0.2.1], routes: {"*.corp.example": [192.0.2.2]}}', "dnsproxy.yaml")


def test_the_page_has_another_port_after_each_start_unless_one_is_named():
    assert read("admin: {listen: '::1'}", "dnsproxy.yaml").admin.listen == ("::1", 0)
    assert read("admin: {listen: '[::1]:9353'}", "dnsproxy.yaml").admin.listen == ("::1", 9353)


def test_an_address_to_listen_on_stands_once():
    with pytest.raises(DocumentError, match=r"duplicate address 127\.0\.0\.1:53"):
        read("listen: [127.0.0.1, '127.0.0.1:53']", "dnsproxy.yaml")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("metrics: {listen: '192.0.2.1:9253'}", "metrics.listen: '192.0.2.1:9253' is not a loopback address"),
        ("admin: {listen: '192.0.2.1:9353'}", "admin.listen: '192.0.2.1:9353' is not a loopback address"),
        ("warm_up: {interval: 0}", "warm_up.interval"),
    ],
)
def test_what_the_daemon_tells_others_is_bounded(text, message):
    with pytest.raises(DocumentError) as caught:
        read(text, "dnsproxy.yaml")
    assert message in str(caught.value)


def test_a_list_without_items_counts_as_absent_unless_that_would_open_something():
    assert read("notices:\n  hook_command:\n  # - logger", "settings").notices.hook_command == []
    for text in "listen:", "firewall:\n  inside:", "upstream:\n  servers:":
        with pytest.raises(DocumentError, match="expected a list"):
            read(text, "settings")


@pytest.mark.parametrize(
    ("text", "right"),
    [("127.0.0.1#5335", "127.0.0.1:5335"), ("::1#5335", "[::1]:5335"), ("[::1]#53", "[::1]:53")],
)
def test_a_port_as_dnsmasq_writes_it_is_refused_with_the_right_form(text, right):
    (complaint,) = complaints(f'upstream: {{servers: ["{text}"]}}')
    assert complaint.endswith(f"write '{right}'")


@pytest.mark.parametrize(
    ("domain", "example"),
    [
        ("~corp.example", "corp.example"),
        ("/corp.example/", "corp.example"),
        ("a.example,b.example", "corp.example"),
        ("/10.in-addr.arpa/", "corp.example"),
        ("10.1.0.0/16", "1.10.in-addr.arpa"),
        ("fd00::/8", "1.10.in-addr.arpa"),
    ],
)
def test_a_route_that_matches_no_name_gets_a_note(domain, example):
    (note,) = settings(f'upstream:\n  routes:\n    "{domain}": [10.0.0.1]').notes
    assert note.line == 3
    assert f"such as {example}" in note.message


@pytest.mark.parametrize("domain", [".", "cafe", "_msdcs.Corp.example.", "0/25.2.0.192.in-addr.arpa"])
def test_a_route_for_a_real_zone_gets_no_note(domain):
    assert settings(f'upstream: {{routes: {{"{domain}": [10.0.0.1]}}}}').notes == []


@pytest.mark.parametrize("start", ["~", "~me", "$HOME", "${HOME}"])
@pytest.mark.parametrize(("section", "key"), [("state", "directory"), ("events", "file")])
def test_a_path_that_only_a_shell_would_expand_gets_a_note(section, key, start):
    config = read(f'{section}: {{{key}: "{start}/state"}}', "/etc/dnsproxy.yaml")
    (note,) = config.notes
    assert (note.path, note.message.startswith(f"'{start}' is not expanded")) == (f"{section}.{key}", True)
    assert getattr(getattr(config, section), key) == Path(f"/etc/{start}/state")


@pytest.mark.parametrize(
    ("listener", "text", "paths"),
    [
        ("127.0.0.1", "metrics: {listen: 127.0.0.1}", ["metrics.listen"]),
        ("0.0.0.0", "metrics: {listen: 127.0.0.1}", ["metrics.listen"]),
        ("127.0.0.1", "metrics: {listen: 0.0.0.0, public: true}", ["metrics.listen"]),
        ("127.0.0.1", "metrics: {listen: '::', public: true}", ["metrics.listen"]),
        ("127.0.0.1", "admin: {listen: '127.0.0.1:53', token_file: token}", ["admin.listen"]),
        ("127.0.0.1", "admin: {listen: '127.0.0.1:53'}", []),
        ("127.0.0.1", "metrics: {listen: 127.0.0.2}", []),
        ("127.0.0.1:5300", "metrics: {listen: 127.0.0.1}", []),
        ("::", "metrics: {listen: 127.0.0.1}", []),
    ],
)
def test_an_http_port_clashes_only_where_the_start_would_fail(listener, text, paths):
    config = settings(f'listen: ["{listener}"]\n{text}')
    assert [problem.path for problem in port_clashes(config, config.listen)] == paths
