"""`dnsproxy init unit` and `init user`. system/test_units.py runs them under real systemd."""

import subprocess

import pytest

from dnsproxy.cli import init
from dnsproxy.install import drop_ins, machine, service, setups, unit_setups
from dnsproxy.install.setups import GATE_UNIT, POLICIES, SETTINGS, UNITS
from dnsproxy.linux import cgroups, nss, version
from dnsproxy.sources import inputs
from dnsproxy.sources.files import load_documents

RESOLVE = nss.Helpers(resolve=True)


class Systemd(dict):
    """The properties of units, as `systemctl show` has them."""

    def add(self, name, **properties):
        self[name] = {"Id": name, "LoadState": "loaded", "Slice": "system.slice", **properties}


@pytest.fixture(autouse=True)
def systemd(monkeypatch):
    units = Systemd()
    units.add("nginx.service")
    monkeypatch.setattr(service, "show", lambda name: units.get(name, {}))
    monkeypatch.setattr("dnsproxy.linux.systemd.show", lambda *_: {})
    monkeypatch.setattr(service, "version", lambda: 252)
    monkeypatch.setattr(cgroups, "unsupported", str)
    monkeypatch.setattr(init, "_program", lambda: [setups.PROGRAM])
    return units


def documents(root):
    settings = inputs.settings(root / SETTINGS)
    policy = settings.policy.model_copy(update={"directory": root / POLICIES})
    return load_documents(settings.model_copy(update={"policy": policy}))


def members(root):
    endpoints = documents(root).endpoints.endpoints
    return {
        each.name: [*each.units, *(user.uid for user in each.users)] for each in endpoints if each.is_local
    }


def steps(said):
    return [line.strip() for line in said.partition("\nNext")[2].partition("\n\n")[0].splitlines()[1:]]


def contents(root):
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


def test_a_service_is_audited_and_the_host_stays_free(run, tmp_path):
    said = run("unit nginx")
    firewall, loaded = inputs.settings(tmp_path / SETTINGS).firewall, documents(tmp_path)
    assert (firewall.units, firewall.host) == (True, False)
    assert members(tmp_path) == {"nginx": ["nginx.service"]}
    assert loaded.policy.selection(loaded.endpoints.named("nginx")).audited
    assert not loaded.policy.restricts(loaded.endpoints.host)
    assert steps(said)[-2:] == ["systemctl try-restart nginx.service", "dnsproxy status"]
    assert "dnsproxy learn nginx --apply" in said
    assert drop_ins.written(tmp_path) == [tmp_path / UNITS / "nginx.service.d/dnsproxy.conf"]
    before = contents(tmp_path)
    assert "wrote" not in run("unit nginx.service")
    assert contents(tmp_path) == before


def test_aliases_timers_and_templates_lead_to_their_services(run, tmp_path, systemd):
    systemd["www.service"] = systemd["nginx.service"]
    systemd.add("nightly.timer", Triggers="My_Backup.service")
    systemd.add("My_Backup.service", Type="oneshot")
    systemd.add("job@dnsproxy.service", Slice="system-job.slice")
    systemd.add("job.socket", Accept="yes", ActiveState="active")
    said = run("unit www nginx nightly.timer job.socket host")
    assert members(tmp_path) == {
        "nginx": ["nginx.service"],
        "my-backup": ["My_Backup.service"],
        "job": ["job@.service"],
        "host-2": ["host.service"],
    }
    assert [step for step in steps(said) if "restart" in step] == [
        "systemctl try-restart nginx.service",
        "systemctl restart job.socket",
        "systemctl try-restart 'job@*.service'",
        "systemctl try-restart host.service",
    ]
    assert "systemd does not know host.service here" in said
    assert "Slice=system-dnsproxy-job.slice" in (tmp_path / drop_ins.path_of("job.socket")).read_text()


@pytest.mark.parametrize(
    ("state", "started"),
    [
        ("active", "web.socket web.service"),
        ("reloading", "web.socket web.service"),
        ("inactive", "web.socket"),
    ],
)
def test_a_service_with_a_socket_starts_again_if_it_ran(run, systemd, state, started):
    systemd.add("web.service", ActiveState=state, TriggeredBy="web.socket")
    systemd.add("web.socket", ActiveState="active")
    assert f"systemctl start {started}" in steps(run("unit web"))


def test_a_missing_service_is_refused():
    facts = machine.Machine({}, frozenset(), ("10.0.0.1",))
    with pytest.raises(setups.ChoiceError, match=r"there is no unit missing\.service"):
        unit_setups.for_units(facts, [setups.PROGRAM], ["missing"], [], init.ROOT)


def test_an_endpoint_that_lists_the_service_is_used(run, tmp_path):
    (tmp_path / POLICIES).mkdir(parents=True)
    mine = (
        "{apiVersion: dnsproxy/v1, kind: Endpoint, metadata: {name: my-web}, spec: {units: [nginx.service]}}"
    )
    (tmp_path / POLICIES / "mine.yaml").write_text(mine)
    run("unit nginx")
    assert members(tmp_path) == {"my-web": ["nginx.service"]}
    assert "Slice=system-dnsproxy-my_web.slice" in (tmp_path / drop_ins.path_of("nginx.service")).read_text()


@pytest.mark.parametrize("other", ["host", "router", "docker", "dyndns", "user 4242"])
@pytest.mark.parametrize("comes_first", [True, False])
def test_beside_another_use(run, tmp_path, other, comes_first):
    first, second = ("unit nginx", other) if comes_first else (other, "unit nginx")
    run(first)
    assert "systemctl daemon-reload" in steps(run(second))
    firewall = inputs.settings(tmp_path / SETTINGS).firewall
    assert (firewall.units, firewall.host, bool(firewall.inside)) == (
        True,
        other == "host",
        other == "router",
    )
    assert members(tmp_path)["nginx"] == ["nginx.service"]
    assert (tmp_path / GATE_UNIT).exists()
    assert len(documents(tmp_path).policy.statements) == (1 if other == "dyndns" else 2)


def test_one_more_service_does_not_restart_the_daemon(run):
    run("host")
    assert "systemctl restart dnsproxy" in steps(run("unit nginx"))
    assert "systemctl reload-or-restart dnsproxy" in steps(run("unit other"))


@pytest.mark.parametrize(("user", "is_replaced"), [("dnsproxy", True), ("mine", False)])
def test_the_daemon_gets_a_lasting_user_unless_it_has_one(run, tmp_path, systemd, user, is_replaced):
    systemd.add("dnsproxy.service", User=user)
    assert ("sysusers" in steps(run("unit nginx"))[0]) == is_replaced
    assert (tmp_path / UNITS / "dnsproxy.service.d/units.conf").exists() == is_replaced


def test_a_drop_in_of_the_user_with_our_name_stops_it(run, tmp_path):
    run("host")
    mine = tmp_path / drop_ins.path_of("nginx.service")
    mine.parent.mkdir()
    mine.write_text("[Unit]\nAfter=dnsproxy.service\n")
    before = contents(tmp_path)
    assert "rename it" in run("unit nginx")
    assert contents(tmp_path) == before


@pytest.mark.parametrize(
    ("code", "is_accepted"),
    [
        ("# needs no mount\nstart-stop-daemon --exec /usr/bin/fetchmail || echo refused", True),
        ("mount /srv", False),
        ("DAEMON=/usr/sbin/automount\nstart-stop-daemon --exec $DAEMON", False),
    ],
)
def test_an_init_script_is_refused_only_if_it_mounts(
    run, systemd, tmp_path_factory, monkeypatch, code, is_accepted
):
    script = tmp_path_factory.mktemp("scripts") / "app"
    script.write_text(f"#!/bin/sh\n{code}\n")
    systemd.add("app.service", KillMode="process", SourcePath="/etc/init.d/app")
    shown = {"ExecStart": [f"{{ path=x ; argv[]={script} start ; ignore_errors=no }}"]}
    monkeypatch.setattr("dnsproxy.linux.systemd.show", lambda *_: shown)
    expected = "gets a mount namespace" if is_accepted else "may mount file systems"
    assert expected in run("unit app", lookup_helpers=RESOLVE)


def test_a_filter_that_allows_no_dns_server_is_named_and_accepted(run, tmp_path, monkeypatch):
    shown = {"IPAddressDeny": ["0.0.0.0/0 ::/0"], "IPAddressAllow": ["203.0.113.5/32"]}
    monkeypatch.setattr("dnsproxy.linux.systemd.show", lambda *_: shown)
    assert "IPAddressAllow=127.0.0.1" in run("unit nginx", lookup_helpers=RESOLVE)
    assert (tmp_path / drop_ins.path_of("nginx.service")).exists()


def test_a_mount_namespace_comes_only_with_a_helper_to_hide(run, tmp_path):
    drop_in = tmp_path / drop_ins.path_of("nginx.service")
    run("unit nginx")
    assert "/run/" not in drop_in.read_text()
    assert "gets a mount namespace" in run("unit nginx", lookup_helpers=nss.Helpers(resolve=True, nscd=True))
    assert "/run/dnsproxy-resolv:/run/systemd/resolve" in drop_in.read_text()
    assert (tmp_path / setups.RESOLV_UNIT).exists()
    assert "InaccessiblePaths=-/run/nscd" in drop_in.read_text()


@pytest.mark.parametrize(
    ("command", "properties", "facts", "message"),
    [
        ("unit ../x", {}, {}, "invalid unit name"),
        ("unit nginx*.timer", {}, {}, "invalid unit name"),
        ("unit multi-user.target", {}, {}, "is not a service"),
        ("unit nginx dnsproxy", {}, {}, "a part of dnsproxy"),
        ("unit dnsproxy-wait", {}, {}, "a part of dnsproxy"),
        ("unit nginx", {"LoadState": "masked"}, {}, "(masked)"),
        ("unit nginx", {"DefaultDependencies": "no"}, {}, "has DefaultDependencies=no"),
        ("unit nginx", {"Slice": "limited.slice"}, {}, "has Slice=limited.slice"),
        ("unit nginx", {"PrivateNetwork": "yes"}, {}, "a network of its own"),
        ("unit nginx", {"Before": "shutdown.target network.target"}, {}, "starts before network.target"),
        ("unit nginx", {"KillMode": "process"}, {"lookup_helpers": RESOLVE}, "sed -i"),
        ("unit nginx", {}, {"lookup_helpers": RESOLVE._replace(has_dns=False)}, "lacks `dns`"),
        ("unit nginx", {"Id": "tailscaled.service"}, {"resolvers": ("100.100.100.100",)}, "for all programs"),
        ("user root", {}, {}, "root cannot be restricted"),
        ("user 4242 no-such-user", {}, {}, "unknown user 'no-such-user': check the name"),
    ],
)
def test_an_obstacle_writes_nothing(run, tmp_path, systemd, command, properties, facts, message):
    systemd.add("nginx.service", **properties)
    assert message in run(command, **facts)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("selector", "message"),
    [("{}", "would restrict nginx at once"), ("{matchLabels: {unit: nginx}}", "so the steps restrict it")],
)
def test_only_its_own_policy_may_restrict_a_service_at_once(run, tmp_path, selector, message):
    (tmp_path / POLICIES).mkdir(parents=True)
    spec = f"{{endpointSelector: {selector}, allow: [example.com]}}"
    policy = f"{{apiVersion: dnsproxy/v1, kind: EgressPolicy, metadata: {{name: mine}}, spec: {spec}}}"
    (tmp_path / POLICIES / "mine.yaml").write_text(policy)
    assert message in run("unit nginx")
    assert (tmp_path / SETTINGS).exists() == (selector != "{}")


@pytest.mark.parametrize(
    ("systemd_version", "kernel", "message"),
    [
        (None, (6, 1), "needs systemd, which"),
        (237, (6, 1), "systemd 238 or newer"),
        (252, (5, 10), "Linux 5.13"),
    ],
)
def test_an_old_machine_is_refused(monkeypatch, systemd_version, kernel, message):
    monkeypatch.undo()
    monkeypatch.setattr(service, "version", lambda: systemd_version)
    monkeypatch.setattr(version, "running", lambda: kernel)
    facts = machine.Machine({}, frozenset(), ("10.0.0.1",))
    with pytest.raises(setups.ChoiceError, match=message):
        unit_setups.for_units(facts, [setups.PROGRAM], ["nginx"], [], init.ROOT)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("files resolve [!UNAVAIL=return] dns", "files dns"),
        ("mymachines resolve [!UNAVAIL=return] files myhostname dns", "mymachines files myhostname dns"),
        ("files resolve", "files dns"),
    ],
)
def test_the_step_for_a_user_takes_resolve_out(run, tmp_path, monkeypatch, before, after):
    file = tmp_path / "nsswitch.conf"
    file.write_text(f"# resolve\nhosts: {before}\n")
    monkeypatch.setattr(nss, "NSSWITCH", file)
    (step,) = (step for step in steps(run("user 4242", lookup_helpers=nss.inspect())) if "nsswitch" in step)
    subprocess.run(["sh", "-ec", step], check=True)
    assert file.read_text() == f"# resolve\nhosts: {after}\n"
    assert members(tmp_path) == {"4242": [4242]}


@pytest.mark.parametrize("program", ["/bin/true", "/usr/bin/true", "/usr/sbin/postfix"])
def test_a_service_that_only_stands_for_others_is_refused(run, tmp_path, systemd, program):
    parts = "postfix@-.service postfix@out.service postfix-check.timer"
    systemd.add("postfix.service", ExecStart=f"{{ path={program} ; argv[]={program} }}", ConsistsOf=parts)
    said = run("unit postfix")
    is_empty = program.endswith("true")
    assert ("`dnsproxy init unit postfix@.service`" in said) == is_empty
    assert (contents(tmp_path) == {}) == is_empty


@pytest.mark.parametrize("bus", ["dbus.service", "dbus-broker.service"])
def test_the_system_bus_is_refused(run, tmp_path, systemd, bus):
    systemd.add(bus, TriggeredBy="dbus.socket")
    assert "cannot wait for the daemon" in run(f"unit {bus}")
    assert contents(tmp_path) == {}
