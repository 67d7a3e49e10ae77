name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    # Debian has the programs that the tests run beside ours. The kernel tests make network namespaces.
    container:
      image: python:${{ matrix.python }}-bookworm
      options: --privileged --init
    strategy:
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    env:
      # The image's own Python. Without this, make would take Debian's, which is the same in all images.
      PYTHON: /usr/local/bin/python${{ matrix.python }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0    # The tests compare the archives of releases with their commits.
      - run: tools/parts kernel    # Some tests of `make test` use these programs too, if they are there.
      - run: make test
      - run: make test-exhaustive
      - run: make test-kernel
      - run: make test-user

  # Only a virtual machine has Ubuntu's restriction of user namespaces, which the package's profile lifts.
  apparmor:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=1
      - run: make deb
      - name: Without the profile, exec names the remedy
        run: .venv/bin/dnsproxy exec -- true 2>&1 | grep AppArmor
      - run: sudo apt-get update && sudo apt-get install --yes ./dist/dnsproxy-egress_*.deb
      - run: dnsproxy exec -- true

  system:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: python:3.11-bookworm
      options: --privileged --init
      # The tests stack overlays in these folders, which the container's own overlay cannot carry.
      volumes: [/tmp, /cache]
    env:
      XDG_CACHE_HOME: /cache
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # In a container, Docker and the kubelet cannot rely on their control groups, so their tests are left out.
      - shell: bash
        run: |
          names="alerts boot_lookups box chart_objects chart_releases controller firewalld generated guides install
            isolation kube_watch package package_files python_examples tunnel"
          SYSTEM_TESTS=tests/system/sandbox
          for name in $names; do SYSTEM_TESTS+=" tests/system/test_$name.py"; done
          export SYSTEM_TESTS PYTEST_ADDOPTS="-k 'not publishing'" DNSPROXY_KERNEL_TESTS=
          make test-system test-release PARTS="long packaging"
