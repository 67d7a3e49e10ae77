# A workflow for GitHub whose build reaches only the names in egress.yaml. See docs/exec.md of dnsproxy.
# Copy it to .github/workflows, and set the repository variable DNSPROXY_SOURCE to your source of dnsproxy
# (docs/install.md).
#
# A pull request can change egress.yaml too, so the job takes that file from the default branch. Protect the
# workflow itself as you protect any other. The build step may write to $GITHUB_OUTPUT, so it can still set
# outputs. $GITHUB_ENV and $GITHUB_PATH stay read-only, because they would let it control later steps.
name: build
on: [push, pull_request]
permissions: {contents: read}
jobs:
  build:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with: {ref: "${{ github.event.repository.default_branch }}", persist-credentials: false}
      - name: Keep the reviewed policy
        run: cp egress.yaml "$RUNNER_TEMP"
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - name: Install dnsproxy
        env: {SOURCE: "${{ vars.DNSPROXY_SOURCE }}"}
        run: |
          pipx install "$SOURCE"
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - name: Build
        run: |
          dnsproxy exec --policy "$RUNNER_TEMP/egress.yaml" \
            --write . --write "$GITHUB_OUTPUT" \
            --fail-on-refusal --summary "$GITHUB_STEP_SUMMARY" -- make
