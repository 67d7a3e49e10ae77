# The service `app` reaches only the names in dnsproxy/policies.d/names.yaml. See docs/containers.md of dnsproxy.
# Add no `restart` policy: the engine ignores `depends_on`, and could leave `app` without a network or the rules.
services:
  app:
    image: busybox    # Name your own image here.
    # Keep this entrypoint. If you need that of your image, put it at the start of `command`.
    entrypoint: [sh, /run/gate/check-rights.sh]
    command: [sleep, infinity]
    init: true    # Without it, `sleep` ignores the signal to stop.
    working_dir: /workspace
    volumes:
      - ..:/workspace
      # This keeps root from changing or renaming this folder.
      - .:/workspace/.devcontainer:ro
      # Docker would share the sidecar's resolv.conf, which start.sh has to trust.
      - ./dnsproxy/resolv.conf:/etc/resolv.conf:ro
      # start.sh makes this subpath after loading the rules, and `app` cannot start without it. That is
      # for `docker compose restart`, which does not wait for the health check in older versions.
      - {type: volume, source: gate, target: /run/gate, read_only: true, volume: {subpath: rules-loaded}}
    network_mode: service:dnsproxy    # The `ports` and `networks` of `app` therefore go under `dnsproxy`.
    cap_drop: [NET_RAW]    # Raw packets would get around the rules.
    depends_on:
      dnsproxy: {condition: service_healthy, restart: true}

  dnsproxy:
    image: dnsproxy
    entrypoint: [sh, /etc/dnsproxy/start.sh]
    init: true    # So it can be stopped while it starts.
    user: root    # The image's own user cannot run nft.
    cap_drop: [ALL]
    cap_add: [NET_ADMIN, NET_BIND_SERVICE, DAC_OVERRIDE]    # The last one reads files that only you may read.
    read_only: true
    tmpfs: [/run/dnsproxy, /var/lib/dnsproxy]    # In the image, these belong to that other user.
    volumes:
      - ./dnsproxy:/etc/dnsproxy:ro
      - gate:/run/gate
    networks:
      default: {aliases: [app]}    # The other services reach `app` at this container's address.
    healthcheck: {test: [CMD, dnsproxy, health, --ready], start_period: 90s, start_interval: 1s}

volumes:
  gate:
    driver_opts: {type: tmpfs, device: tmpfs}    # It has to be empty again after a kill or a power cut.
