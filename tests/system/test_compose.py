"""config/compose.yaml, run with the commands of docs/containers.md."""

import re
import shlex

from helpers.guides.sections import section
from system import internet
from system.box import require, wait_for
from system.containers import fetch
from system.docker import Docker
from system.image import BUSYBOX, TREE, busybox_image, project_image

GUIDE = section("containers.md", "Start") + section("containers.md", "Learn the labels")
BLOCKS = re.findall(r"(?s)```sh\n(.*?)```", GUIDE.replace("docker compose", "docker-compose"))
START, REMOVE, LEARN = (block.splitlines() for block in BLOCKS if "docker-compose" in block)


SHOP = """
x-audited: &audited
  image: busybox
  command: [sleep, "86400"]
  init: true
  labels: {dnsproxy.mode: audit}
services:
  web: {<<: *audited, environment: {VERSION: "1"}}
  db: *audited
  job: {<<: *audited, profiles: [jobs]}
"""


def in_clone(box, *commands, **options):
    return box.sh("\n".join(("cd /run", START[0], *commands)), **options)


def start_sample(box):
    """Run the proxy and the service of config/compose.yaml, and return the engine."""
    require("docker-compose")
    internet.connect(box)
    docker = Docker(box, dns=[internet.DNS])
    box.write(
        "/etc/resolv.conf", "nameserver 127.0.0.53\n"
    )  # without its `dns`, Docker would ask from the host
    docker.load(project_image(), busybox_image())
    docker("tag", BUSYBOX, "busybox")
    # The test's internet has other names, and private addresses. Before Docker 25, the first check is late.
    in_clone(
        box,
        f"cp -r {TREE}/config .",
        "sed -i 's/example.com/good.example/; /read_only/a\\    healthcheck: {interval: 2s}' $COMPOSE_FILE",
        f"sed -i 's/dns: ..$/dns: [{internet.DNS}]/' config/containers.yaml",
        f"echo 'upstream: {{servers: [{internet.DNS}]}}' >>config/containers.yaml",
        f"echo 'policy: {{private: [{internet.SERVERS}]}}' >>config/containers.yaml",
    )
    in_clone(box, START[1])
    return docker


def test_the_service_reaches_its_names_and_nothing_else(box):
    docker = start_sample(box)
    _, up, *_, why = START

    def reached():
        script = fetch("good.example", "bad.example", internet.GOOD, internet.BAD)
        return docker("exec", "dnsproxy-app-1", "sh", "-c", script).split()

    assert reached() == ["ok", "denied", "ok", "refused"]
    assert "add it to the label dnsproxy.allow" in in_clone(box, why, check=False)
    docker.assert_ends_well("containers.md")
    in_clone(box, REMOVE[0], up)
    assert reached() == ["ok", "denied", "ok", "refused"]
    in_clone(box, "sed -i s/good.example/bad.example/ $COMPOSE_FILE", up)
    assert reached() == ["denied", "ok", "refused", "ok"]
    in_clone(box, *REMOVE)
    assert docker("run", "--rm", "busybox", "sh", "-c", fetch("bad.example")) == "ok"


def test_an_audit_survives_an_update_and_its_override_file_enforces_it(box):
    docker = start_sample(box)
    learn, up = LEARN
    box.write("/run/shop/compose.yaml", SHOP)

    def in_shop(*commands):
        return box.sh("\n".join(("cd /run/shop", *commands)))

    def reached(service, *hosts):
        if service == "job":
            return in_shop(
                f"docker-compose run --rm -T job sh -c {shlex.quote(fetch(*hosts))} </dev/null"
            ).split()
        return docker("exec", f"shop-{service}-1", "sh", "-c", fetch(*hosts)).split()

    def has_learned(service, entry):
        command = "docker", "exec", "dnsproxy", "dnsproxy", "learn", service
        return entry in box.sh(shlex.join(command), check=False)

    in_shop(up)
    assert (reached("web", "good.example"), reached("job", "bad.example")) == (["ok"], ["ok"])
    wait_for(lambda: has_learned("web", "good.example:80/TCP"), "the connection of the service")
    wait_for(lambda: has_learned("job", "bad.example:80/TCP"), "the connection of the removed job")

    first = docker("inspect", "--format={{.Id}}", "shop-web-1")
    in_shop("""sed -i 's/VERSION: "1"/VERSION: "2"/' compose.yaml""", up)
    assert docker("inspect", "--format={{.Id}}", "shop-web-1") != first
    docker("restart", "dnsproxy")
    wait_for(lambda: has_learned("web", "good.example:80/TCP"), "the record after the restart")

    in_shop(f"docker exec dnsproxy {learn}", up)
    assert in_shop("cat compose.override.yaml").strip().endswith("would be allowed now.")
    targets = "good.example", "bad.example"
    assert reached("web", *targets, internet.BAD) == ["ok", "denied", "refused"]
    assert reached("job", *targets) == ["denied", "ok"]
    assert reached("db", *targets, internet.GOOD) == ["denied", "denied", "refused"]
