# How to build and run it: "The container image" in docs/install.md
# For amd64 and arm64. The dependencies come as wheels, and uvloop has none for 32-bit ARM.

FROM python:3.13-slim-trixie AS launcher
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev
COPY tools/launcher.c ./
RUN gcc -O2 -Wall -Werror -o /launcher launcher.c

FROM python:3.13-slim-trixie AS dependencies
COPY requirements/runtime.txt ./
RUN python -m venv /opt/dnsproxy \
    && /opt/dnsproxy/bin/pip install --no-cache-dir --disable-pip-version-check --requirement runtime.txt

# The package has a layer of its own, so that a change of the source rebuilds and ships little.
FROM dependencies AS package
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY dnsproxy dnsproxy
RUN /opt/dnsproxy/bin/pip install --no-cache-dir --disable-pip-version-check --no-deps --root /package .
COPY config/dnsproxy.yaml ./

FROM python:3.13-slim-trixie
# An ordinary user gets no capabilities from --cap-add. The launcher, which can start nothing but dnsproxy, has them
# as file capabilities and passes them on. nft is for `dnsproxy doctor`.
COPY --from=launcher /launcher /opt/dnsproxy/sbin/dnsproxy
RUN apt-get update \
    && apt-get install --yes --no-install-recommends libcap2-bin nftables \
    && setcap cap_net_admin,cap_net_bind_service+p /opt/dnsproxy/sbin/dnsproxy \
    && apt-get purge --yes --auto-remove libcap2-bin \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --system --gid 999 dnsproxy \
    && useradd --system --uid 999 --gid 999 --no-create-home --shell /usr/sbin/nologin dnsproxy \
    && mkdir -p /etc/dnsproxy/policies.d \
    && install -d -o dnsproxy -g dnsproxy -m 0700 /var/lib/dnsproxy \
    && install -d -o dnsproxy -g dnsproxy -m 0755 /run/dnsproxy
COPY --from=dependencies /opt/dnsproxy /opt/dnsproxy
# A tmpfs over /run/dnsproxy must belong to user 999, because runc before 1.1.8 ignores its mode.
VOLUME /var/lib/dnsproxy
ENV PATH=/opt/dnsproxy/sbin:/opt/dnsproxy/bin:$PATH PYTHONDONTWRITEBYTECODE=1 DNSPROXY_IMAGE=1
USER 999:999
HEALTHCHECK --interval=15s --timeout=10s --start-period=30s CMD ["dnsproxy", "health"]
ENTRYPOINT ["dnsproxy"]
CMD ["run"]
COPY --from=package /src/dnsproxy.yaml /etc/dnsproxy/dnsproxy.yaml
COPY --from=package /package/opt/dnsproxy /opt/dnsproxy
