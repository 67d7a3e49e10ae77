"""A NameManager on fake sets, beside a fake firewall whose loads a test can delay and fail."""

import asyncio

from dnsproxy.namemanager.elements import key_text
from helpers.engine.fakes import Writer, until


class IntactFirewall:
    """A firewall that nobody damages and that closes no endpoint. A subclass says what `enforce` does."""

    async def check(self, force):
        return []

    def interfaces(self):
        return []

    def closed(self):
        return {}

    def retry(self):
        pass

    async def prune(self, kept):
        pass

    async def freeze(self, specs, prefix):
        pass


class Chains(IntactFirewall):
    """A firewall. `switches` has, for each load, the elements that the endpoint `ci` had at that moment."""

    def __init__(self, router):
        self.router = router
        self.may_load = asyncio.Event()
        self.may_load.set()
        self.switches = []
        self.copies = {}  # the sets into which the loaded chain looks instead of their originals
        self.error = None
        self.refused = {}
        self.links = [1]
        self.is_damaged = False

    async def enforce(self, force):
        leaving = list(self.router.plan.leaving)
        await self.may_load.wait()
        if self.error:
            raise self.error
        self.copies = {}
        self.switches.append(self.router.elements())
        self.is_damaged = False
        for spec in leaving:
            self.router.sets.kernel.pop(spec, None)

    async def check(self, force):
        return ["a chain is missing"] if self.is_damaged else []

    def interfaces(self):
        return self.links

    def closed(self):
        return dict(self.refused)

    async def freeze(self, specs, prefix):
        self.copies = {spec: spec._replace(name=spec.name.replace("ep.", prefix, 1)) for spec in specs}

    async def prune(self, kept):
        kernel = self.router.sets.kernel
        for spec in list(kernel):
            if spec.name.startswith("ep.") and spec.name not in kept:
                del kernel[spec]


class Router(Writer):
    def __init__(self, text, sets=None, **settings):
        self.chains = Chains(self)
        super().__init__(text, sets, firewall=self.chains, hold=5, **settings)
        self.plan.governs = lambda _: True
        self.swap(text)

    def own_sets(self):
        return [spec for spec in self.sets.kernel if spec.name.startswith("ep.default.ci.")]

    def elements(self):
        seen = [self.chains.copies.get(spec, spec) for spec in self.own_sets()]
        return {key_text(key) for spec in seen for key in self.sets.kernel[spec]}

    async def answer(self, name, *addresses, who="ci"):
        """Return the reply, and the seconds that it has waited."""
        began, number = self.clock(), self.ask(name, *addresses, who=who)
        await until(lambda: number in self.answers, 0.001)
        return self.answers[number].wire, round(self.clock() - began, 1)

    async def reload(self, text):
        self.swap(text)
        await self.manager.in_force()
