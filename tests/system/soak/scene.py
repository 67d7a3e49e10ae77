"""The router with its clients, and the steps that can happen to them."""

from __future__ import annotations

from collections import deque
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import count
from random import Random

import pytest
from helpers.commands import program
from helpers.patience import PATIENCE, wait_for
from helpers.policies.huge_policies import add_routes, write_policy
from helpers.router.local_programs import SUFFIX, LocalProgram, unit
from system.soak.clients import Client
from system.soak.daemon import Daemon
from system.soak.model import BYSTANDER, COLOURS, TARGETS, Access
from system.soak.network import Machine, Resident, add_bridge, start_upstream
from system.soak.programs import MovingZone, Programs

from dnsproxy.cli.client import FaultsError

USER = 54_321


class Scene:
    """Nothing changes for bystanders. Tenants have files, and pods get their endpoints by the admin API."""

    def __init__(self, site, control_groups):
        self.site, self.daemon = site, Daemon(site)
        self.random = Random()
        self.journal = deque(maxlen=30)
        self._serials = count()
        add_routes(site)
        add_bridge(site)
        self._upstream = start_upstream(site)
        hosts = count(10)

        def client(name, access=None, *, bridged):
            machine = Machine(site, name, next(hosts), bridged=bridged)
            return Client(machine, self.daemon, access or Access(), name if access else None)

        def resident(name, program, access, **spec):
            return Client(Resident(name, program, **spec), self.daemon, access, name)

        name = f"unit{SUFFIX}"
        service = unit(site.router, control_groups, name, f"{name}.service")
        self._unit = resident(name, service, Access(COLOURS), units=[f"{name}.service"])
        user = resident("user", LocalProgram(site.router, uid=USER), BYSTANDER, users=[USER])
        self.residents = [self._unit, user]
        television = client("tv", BYSTANDER, bridged=True)
        self._laptops = [client(f"laptop{at}", Access((COLOURS[at],)), bridged=True) for at in range(2)]
        self._known_by_mac = [television, *self._laptops]
        self._visitor = client("visitor", bridged=True)
        self.bystanders = [television, client("server", BYSTANDER, bridged=False), user]
        self.tenants = [*self._laptops, client("runner", Access(COLOURS), bridged=False), self._unit]
        self.pods = [client("pod0", bridged=True), client("pod1", bridged=False)]
        # The bystanders' endless names would push idle addresses out of their caches.
        appliance = client("box", Access(COLOURS), bridged=False)
        self.clients = [*self.bystanders, appliance, *self.tenants, *self.pods, self._visitor]
        self.moving_zone = MovingZone(site)
        self.programs = [
            Programs(owner, self.moving_zone) for owner in (appliance, *self.tenants, *self.pods)
        ]
        self.elements = []  # their number after each `age`
        for owner in (*self.bystanders, appliance, *self.tenants):
            self._write(owner, owner.access.value.entries())
        for colour in COLOURS:
            write_policy(site, colour, Access((colour,)).entries())

    def note(self, text):
        self.journal.append(f"{datetime.now(UTC):%H:%M:%S.%f} {text}")

    def check_everybody(self):
        for client in self.clients:
            client.check_all()

    def age(self):
        """Let all end that may end. Lost addresses that nobody uses must close, and the others must work."""
        idle = [programs for programs in self.programs if programs.mover_is_idle]

        def lost_addresses_have_left():
            self.daemon.age()
            return not any(self._has_element(each.client, each.mover.target) for each in idle)

        self.daemon.age()
        self.daemon.age()
        wait_for(lost_addresses_have_left, "idle addresses that their names have lost to leave the sets")
        self.elements.append(self.daemon.elements())
        for programs in idle:
            programs.check_that_the_lost_address_is_closed()
        for programs in self.programs:
            programs.wake_sleeper()
            programs.start()

    def _has_element(self, client, target):
        """Look into the kernel's set. A connection would count as a use of the address."""
        name = f"ep.default.{client.endpoint}.port{target.version}"
        return f"{target.address} . " in self.site.router.run("nft", "list set inet dnsproxy", name).stdout

    def edit_policy(self):
        services = self.random.sample(COLOURS, self.random.randint(0, len(COLOURS)))
        self._reload(self.random.choice(self.tenants), services=tuple(services))

    def huge_policy(self, name):
        """Give a tenant a huge policy, which stays until the next one."""
        self.small_policies()
        self._reload(self.random.choice(self.tenants), huge=name)

    def small_policies(self):
        for tenant in self.tenants:
            if tenant.access.value.huge:
                self._reload(tenant, huge=None)

    def bad_policy(self):
        """A file with an error changes nothing, also not by its valid entries."""
        tenant = self.random.choice(self.tenants)
        self._write(tenant, ["www.forbidden.test", "www.red.test:99999"])
        with pytest.raises(FaultsError, match="99999"):
            self.daemon.call("post", "/v1/reload")
        tenant.check_all()
        self._reload(tenant)

    def grant_or_revoke(self):
        tenant = self.random.choice(self.tenants)
        access, key = tenant.access.value, f"default/{tenant.endpoint}"
        with self._changing(tenant, access._replace(granted=not access.granted)):
            if not access.granted:
                self.daemon.call(
                    "post", "/v1/grants", endpoint=key, name="*.granted.test", port=443, seconds=3600
                )
            else:
                for grant in self.daemon.call("get", "/v1/grants"):  # a repeated call may have made two
                    if grant["endpoint-id"] == key:
                        self.daemon.call("delete", "/v1/grants", str(grant["number"]))

    def replace_pod(self):
        """Remove an endpoint, and give its addresses to a new one, sometimes without any pause."""
        pod, colour = self.random.choice(self.pods), self.random.choice(COLOURS)
        if pod.endpoint:
            self.note(f"  {pod.endpoint} goes")
            with pod.access.changing(Access()):
                self.daemon.call("delete", "/v1/endpoints", "default", pod.endpoint)
            if self.random.random() < 0.5:
                pod.check_all()
        pod.endpoint = f"{pod.machine.name}-{next(self._serials)}"
        spec = {"addresses": ",".join(pod.machine.addresses), "labels": f"app={colour}"}
        with self._changing(pod, Access((colour,))):
            self.daemon.call("put", "/v1/endpoints", "default", pod.endpoint, **spec)

    def swap_addresses(self):
        """Two machines with `macs` take each other's addresses, and keep their policies."""
        first, second = self._laptops
        hosts = second.machine.host, first.machine.host
        with first.turn, second.turn:
            for laptop in self._laptops:
                laptop.machine.release_addresses()
            for laptop, host in zip(self._laptops, hosts, strict=True):
                laptop.machine.take_addresses(host)
                for target in TARGETS:  # its first packet of each family is a query
                    laptop.check(target)

    def replace_slice(self):
        """Give the unit a slice with another number, and tell the daemon as the gate does."""
        with self._unit.turn:
            self._unit.machine.namespace.stop()
            self._unit.machine.namespace.start()
            self.daemon.call("post", "/v1/endpoints", "default", self._unit.endpoint, "gate")
            self._unit.check_all()

    def join_bridge(self):
        with self._visitor.turn:
            self._visitor.machine.unplug()
            self._visitor.machine.plug_in()
        self._visitor.check_all()

    def upstream_outage(self):
        with self.daemon.dns_works.perhaps(False):
            self._upstream.terminate()
            self._upstream.wait(PATIENCE)
            self._small_change()
            self.bystanders[0].check_all()
            self._upstream = start_upstream(self.site)
            self._await_answers()

    def flush_ruleset(self):
        self.site.router.run("nft", "flush", "ruleset")
        self.check_everybody()

    def take_over(self):
        with self.daemon.taking_over() as has_ended:
            while not has_ended():
                self._small_change()
            self._small_change()
        self.check_everybody()

    def kill(self):
        with self.daemon.dns_works.perhaps(False):
            self.site.kill()
            self.random.choice(self.clients).check_all()
            self.daemon.start()
        self.check_everybody()

    def start_afresh(self):
        """Stop the daemon, and start it on an empty ruleset. In between, everything is open."""
        with self.daemon.dns_works.perhaps(False):
            assert self.site.stop() == 0, "the daemon has failed at its stop"
            with self.daemon.has_rules.perhaps(False):
                # Not `nft flush ruleset`, during which the kernel itself can refuse machines with `macs`.
                off = program.run(
                    "firewall", "off", "--config", self.site.config, namespace=self.site.router.pid
                )
                assert off.returncode == 0, off.stderr
                self.daemon.start()
        for programs in self.programs:  # the kernel's notes of their last polls have gone with the table
            programs.poll(pause=0)
        self.check_everybody()

    def _small_change(self):
        self.random.choice([self.replace_pod, self.replace_pod, self.edit_policy, self.grant_or_revoke])()

    def _await_answers(self):
        """Wait until all names resolve again: the daemon remembers a failure for a moment."""
        witness = self.bystanders[0]
        named = [target for target in TARGETS if BYSTANDER.allows(target)]

        def all_resolve():
            return all(witness.ask(target) == target.address for target in (witness.fresh_target(), *named))

        wait_for(all_resolve, "answers after the outage")

    @contextmanager
    def _changing(self, client, access):
        """Let the body change a client's access, which must hold as soon as the body ends."""
        self.note(f"  {client.endpoint} gets {access}")
        former = client.access.value
        changed_first = sorted(TARGETS, key=lambda target: former.allows(target) == access.allows(target))
        with client.access.changing(access):
            yield
        self.note("  the call has returned")
        client.check_all(changed_first)

    def _reload(self, tenant, **changes):
        access = tenant.access.value._replace(**changes)
        with self._changing(tenant, access):
            self._write(tenant, access.entries())
            self.daemon.call("post", "/v1/reload")

    def _write(self, client, entries):
        if client in self.residents:
            write_policy(self.site, client.endpoint, entries, **client.machine.spec)
        elif client in self._known_by_mac:
            write_policy(self.site, client.endpoint, entries, macs=[client.machine.mac])
        else:
            write_policy(self.site, client.endpoint, entries, addresses=client.machine.addresses)
