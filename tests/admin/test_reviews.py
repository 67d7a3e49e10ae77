"""The guards of a review, and its text to copy. tests/e2e/test_review.py has reviews with a real daemon."""

from dataclasses import replace

import pytest
from helpers.commands.admin_world import CI, POLICY, World
from helpers.router.home import document, native

from dnsproxy import config
from dnsproxy.admin import reviews
from dnsproxy.errors import DnsproxyError
from dnsproxy.explain.learn.learn import Observation
from dnsproxy.explain.learn.learned import learn_rules
from dnsproxy.rules import containers
from dnsproxy.rules.endpoints import Caveat, Endpoint
from dnsproxy.sources.documents.loading import load
from dnsproxy.sources.grants import AUDIT

LABELS = {containers.POLICY: "job", containers.NAME: "job", containers.ALLOW: "old.test"}


@pytest.mark.parametrize("is_timed", [False, True])
@pytest.mark.parametrize(
    ("endpoint", "text", "step"),
    [
        (Endpoint("docker", "job", LABELS, (), source="docker"), '"old.test, b.test', "Set this label"),
        (
            Endpoint("shop", "job", {"app": "job"}, (), source="kubernetes"),
            "# left out: a.test",
            "kubectl apply",
        ),
    ],
)
async def test_a_container_and_a_pod_get_a_text_to_copy(endpoint, text, step, is_timed, tmp_path):
    settings = config.read("policy: {saved: saved.d}", str(tmp_path / "dnsproxy.yaml"))
    settings.policy.directory.mkdir()
    (settings.policy.directory / "all.yaml").write_text(POLICY)
    state, path = World().state, settings.policy.saved / "reviewed.yaml"
    state.files.config = settings
    seen = [Observation((name,), 1) for name in ("a.test.", "b.test.")]
    state.reviews["1"] = learn_rules(settings, endpoint, seen, is_timed=is_timed, review_path=path).review
    result = await reviews.enforce(state, endpoint, "1", {1}, "root", is_confirmed=False)
    assert text in result.text
    assert step in result.instruction
    assert not path.exists()


AUDIT_ALL = document("EgressPolicy", "audit", endpointSelector={}, mode="audit", allow=[])
OTHER = document("Endpoint", "tv", addresses=["10.2.0.6"])


class Site(World):
    """A daemon whose endpoint `ci` has asked for two names."""

    def __init__(self, folder, policies=AUDIT_ALL, addresses=("10.1.0.5",)):
        documents = document("Endpoint", "ci", addresses=list(addresses)) + OTHER + policies
        super().__init__(documents)
        settings = config.read("policy: {saved: saved.d}", str(folder / "dnsproxy.yaml"))
        self.folder, self.file = settings.policy.directory, settings.policy.saved / "reviewed_default_ci.yaml"
        self.folder.mkdir()
        (self.folder / "all.yaml").write_text(documents)
        self.state.settings = self.files.config = settings
        for name in "a.test", "b.test":
            self.ask(name, peer=("10.1.0.5", 40_000))

    async def open(self):
        return await reviews.open_review(self.state, self.endpoint())

    async def enforce_review(self, review, ticked=(0,), *, endpoint=None, is_confirmed=False):
        endpoint = endpoint or self.endpoint()
        return await reviews.enforce(
            self.state, endpoint, review.review, ticked, "root", is_confirmed=is_confirmed
        )


@pytest.mark.parametrize("policies", ["", native("ci", "c.test")], ids=["free", "enforced"])
async def test_without_an_audit_there_is_nothing_to_review(tmp_path, policies):
    with pytest.raises(DnsproxyError, match="start an audit first"):
        await Site(tmp_path, policies).open()


async def test_a_review_of_a_whole_network_needs_a_confirmation(tmp_path):
    site = Site(tmp_path, addresses=["10.1.0.0/24"])
    review = await site.open()
    assert "every device in 10.1.0.0/24" in review.caution
    with pytest.raises(DnsproxyError, match="confirmed=true"):
        await site.enforce_review(review)
    assert not site.file.exists()
    await site.enforce_review(review, is_confirmed=True)
    assert "# left out: b.test" in site.file.read_text()


async def test_only_the_last_reviews_stay_open(tmp_path):
    site = Site(tmp_path)
    oldest, second, *_ = [await site.open() for _ in range(reviews.KEPT + 1)]
    with pytest.raises(DnsproxyError, match="out of date"):
        await site.enforce_review(oldest)
    assert (await site.enforce_review(second)).files == [str(site.file)]


async def test_a_review_that_does_not_fit_any_more_saves_nothing(tmp_path):
    site = Site(tmp_path)
    review = await site.open()
    with pytest.raises(DnsproxyError, match="no entry number 2"):
        await site.enforce_review(review, [0, 2])
    with pytest.raises(DnsproxyError, match="out of date, so"):
        await site.enforce_review(review, endpoint=replace(site.endpoint(), labels={"app": "other"}))
    denial = document("EgressPolicy", "no", endpointSelector={}, deny=["b.test"])
    (site.folder / "deny.yaml").write_text(denial)
    with pytest.raises(DnsproxyError, match="or its record has changed"):
        await site.enforce_review(review, [0, 1])
    assert not site.file.exists()


async def test_a_review_ends_the_timed_audit_of_its_endpoint_and_no_other_grant(tmp_path):
    site = Site(tmp_path)
    for key, name in (CI, AUDIT), ("default/tv", AUDIT), (CI, "c.test"):
        await site.grants.add(key, name, None, 600, "root")
    await site.enforce_review(await site.open())
    assert [(grant.endpoint, grant.name) for grant in site.grants] == [("default/tv", AUDIT), (CI, "c.test")]


@pytest.mark.parametrize("selector", [{}, {"matchLabels": {"app": "tv"}}], ids=["shared", "for another"])
async def test_a_file_of_reviews_that_root_has_turned_to_other_endpoints_is_left_alone(tmp_path, selector):
    site = Site(tmp_path)
    edited = document("EgressPolicy", "reviewed", endpointSelector=selector, mode="audit", allow=[])
    endpoints, policy = load([("all.yaml", (site.folder / "all.yaml").read_text()), (str(site.file), edited)])
    site.enforce(replace(site.force, policy=policy, endpoints=endpoints))
    with pytest.raises(DnsproxyError, match="no longer selects default/ci alone"):
        await site.open()


async def test_a_review_offers_what_was_asked_for_and_says_what_stays_allowed(tmp_path):
    site = Site(tmp_path)
    review = await site.open()
    assert [(offer.subject, offer.ticked) for offer in review.entries] == [("a.test", True), ("b.test", True)]
    assert (review.caution, review.writable) == (None, True)
    everything = document("EgressPolicy", "audit", endpointSelector={}, mode="audit", allow=["*.test"])
    site.swap(document("Endpoint", "ci", addresses=["10.1.0.5"]) + everything)
    [note] = (await site.enforce_review(review)).notes
    assert note.startswith("b.test is still allowed by")


async def test_without_a_folder_for_saved_rules_the_review_goes_to_the_policies(tmp_path):
    site = Site(tmp_path)
    site.configure(saved=None)
    result = await site.enforce_review(await site.open())
    assert result.files == [str(site.folder / site.file.name)]


async def test_if_the_daemon_cannot_write_the_text_is_for_root_to_save(tmp_path):
    site, missing = Site(tmp_path), tmp_path / "missing/saved.d"
    site.configure(saved=missing)
    result = await site.enforce_review(await site.open())
    assert result.instruction == f"As root, save this text as {missing / site.file.name}."
    assert [file.name for file in site.folder.iterdir()] == ["all.yaml"]


async def test_a_review_without_entries_still_ends_the_audit(tmp_path):
    site = Site(tmp_path)
    review = await reviews.open_review(site.state, site.endpoint("tv"))
    saved = await site.enforce_review(review, [], endpoint=site.endpoint("tv"))
    assert (review.entries, saved.files) == ([], [str(site.file.with_name("reviewed_default_tv.yaml"))])


async def test_a_review_leaves_out_a_name_that_only_the_search_list_has_made(tmp_path):
    site = Site(tmp_path)
    for name in "c.test.corp.example", "c.test":
        site.now += 0.01
        site.ask(name, peer=("10.1.0.5", 40_000))
    assert {entry.subject for entry in (await site.open()).entries} == {"a.test", "b.test", "c.test"}


async def test_a_review_warns_if_the_packets_of_its_endpoint_go_around_the_policy(tmp_path):
    site = Site(tmp_path)
    endpoint = replace(site.endpoint(), caveat=Caveat("is on a macvlan network", "use a bridge"))
    assert "default/ci is on a macvlan network" in (await reviews.open_review(site.state, endpoint)).warnings


def test_learn_adds_nothing_to_the_file_of_a_former_namesake(tmp_path):
    site = Site(tmp_path)
    of_former = document(
        "EgressPolicy", "learned-ci", endpointSelector={"matchLabels": {"app": "tv"}}, allow=[]
    )
    (site.folder / "learned_default_ci.yaml").write_text(of_former)
    with pytest.raises(DnsproxyError, match="no longer selects default/ci"):
        learn_rules(site.files.config, site.endpoint(), [Observation(("a.test.",), 1)])


async def test_many_names_that_stay_unticked_leave_no_comments(tmp_path):
    site = Site(tmp_path)
    for number in range(101):
        site.ask(f"n{number}.example.com", peer=("10.1.0.5", 40_000))
    review = await site.open()
    assert [(offer.subject, offer.ticked) for offer in review.entries][2:] == [("*.example.com", False)]
    await site.enforce_review(review, [0, 1])
    assert "example.com" not in site.file.read_text()
