from dnsproxy.proxy.upstream.servers import FAILURES, LONGEST_PAUSE, Channel, Routes, Server
from dnsproxy.wire.names import from_text


class Deaf:
    def send(self, wire, peer):
        raise AssertionError("nothing is sent here")


def test_the_longest_suffix_wins_on_whole_labels():
    corp, lab, world = Server("192.0.2.1"), Server("192.0.2.2"), Server("192.0.2.3")
    routes = Routes([world], {from_text("corp.test"): [corp], from_text("lab.corp.test"): [lab]})
    asked = {
        name: routes.of(from_text(name))
        for name in ("a.lab.corp.test", "lab.corp.test", "corp.test", "xcorp.test", ".")
    }
    assert asked == {
        "a.lab.corp.test": (lab,),
        "lab.corp.test": (lab,),
        "corp.test": (corp,),
        "xcorp.test": (world,),
        ".": (world,),
    }
    assert list(routes) == [world, corp, lab]


def test_a_route_for_the_root_is_the_default_of_last_resort():
    root, world = Server("192.0.2.1"), Server("192.0.2.3")
    assert Routes([world], {b"\x00": [root]}).of(from_text("any.test")) == (root,)


def in_order(*servers):
    return Routes(servers, {}).of(from_text("any.test"))


def test_a_server_is_down_when_a_question_of_ours_has_no_answer_either_and_is_asked_last():
    first, second = Server("192.0.2.1"), Server("192.0.2.2")
    for _ in range(10):
        first.failed(10.0)  # any number of dead names
    assert first.retry_at == 10.0
    for _ in range(2):
        first.asked(first.retry_at)
        assert in_order(first, second) == (first, second)
    first.asked(first.retry_at)
    assert in_order(first, second) == (second, first)
    first.worked()
    assert in_order(first, second) == (first, second)


def test_the_pauses_between_questions_of_ours_double_up_to_a_limit():
    server, now, pauses = Server("192.0.2.1"), 0.0, []
    server.failed(now)
    for _ in range(12):
        server.asked(now)
        pauses.append(server.retry_at - now)
        now = server.retry_at
    assert [round(pause, 3) for pause in pauses[:7]] == [0.3, 0.3, 0.6, 1.2, 2.4, 4.8, 9.6]
    assert {round(pause, 3) for pause in pauses[7:]} == {LONGEST_PAUSE}


def test_when_all_are_down_all_are_still_asked():
    servers = (Server("192.0.2.1"), Server("192.0.2.2"))
    for server in servers:
        server.failures = FAILURES
    assert in_order(*servers) == servers


def test_a_server_is_asked_for_a_domain_that_it_must_know():
    corp, lab, world = Server("192.0.2.1"), Server("192.0.2.2"), Server("192.0.2.3")
    routes = Routes([world], {from_text("corp.test"): [corp, world], from_text("lab.test"): [lab]})
    assert [routes.known_to(server) for server in (corp, lab, world)] == [
        from_text("corp.test"), from_text("lab.test"), b"\x00",
    ]  # fmt: skip


def test_a_stream_is_for_one_endpoint_while_its_questions_wait():
    server = Server("192.0.2.1")
    assert server.stream("a") is None
    server.tcp = [Channel(server, Deaf(), stream=True) for _ in range(3)]

    def ask(owner):
        channel = server.stream(owner)
        channel.pending[len(channel.pending)] = owner
        return server.tcp.index(channel)

    assert [ask(owner) for owner in "aabbacc"] == [0, 0, 1, 1, 0, 2, 2]
    assert ask("d") == 1, "there is no fourth, so the least busy one is shared"
    server.tcp[0].pending.clear()
    assert [ask(owner) for owner in "ce"] == [2, 0]


def test_text_brackets_an_ipv6_address():
    assert str(Server("::1", 5353)) == "[::1]:5353"
    assert str(Server("192.0.2.1")) == "192.0.2.1:53"
