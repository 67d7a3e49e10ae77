from __future__ import annotations

from dnsproxy.firewall.chains import ACCEPT, Chain, Hook, Limit, Log, Lookup, Match, Verdict, chain_text


def test_a_chain_prints_as_nft_writes_it():
    rules = (
        (Match("iifname", '"br0"', differs=True), ACCEPT),
        (Lookup(("ip daddr", "meta l4proto", "th dport"), "ep.{}.port4"), ACCEPT),
        (Lookup(("ip saddr",), "clients", verdicts=True),),
        (Limit(5), Log("{}", 7)),
        (Verdict("goto", "refuse"),),
    )
    assert chain_text("ep.default/ci", Chain(rules, "default.ci", Hook("filter", "forward", -5))) == [
        "chain ep.default/ci {",
        "\ttype filter hook forward priority -5; policy accept;",
        '\tiifname != "br0" accept',
        "\tip daddr . meta l4proto . th dport @ep.default.ci.port4 accept",
        "\tip saddr vmap @clients",
        '\tlimit rate 5/second burst 5 packets log prefix "default.ci" group 7 snaplen 64',
        "\tgoto refuse",
        "}",
    ]


def test_a_long_name_is_cut_in_the_prefix_of_a_message_only():
    (_, logged, found, _) = chain_text("x", Chain(((Log("{}", 7),), (Lookup(("a",), "{}"),)), "n" * 200))
    assert logged == f'\tlog prefix "{"n" * 32}...{"n" * 92}" group 7 snaplen 64'
    assert found == f"\ta @{'n' * 200}"
