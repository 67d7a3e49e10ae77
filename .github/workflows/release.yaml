# Publishes a tag. CONTRIBUTING.md says what the repository needs for that.
name: release

on:
  push:
    tags: ["[0-9]*", "v[0-9]*"]

permissions:
  contents: read

env:
  REGISTRY: ${{ vars.REGISTRY }}
  REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}
  REPOSITORY: ${{ github.repository }}
  TAG: ${{ github.ref_name }}

jobs:
  test:
    uses: ./.github/workflows/test.yaml

  # This comes first, so that nothing is pushed if a file cannot be built.
  files:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - run: tools/release/publish check
      - run: sudo make dist "REGISTRY=$REGISTRY" "REPOSITORY=$REPOSITORY"
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist

  image:
    needs: [test, files]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v4
      - run: tools/release/publish image
        env:
          REGISTRY_PASSWORD: ${{ vars.REGISTRY_USER == '' && github.token || secrets.REGISTRY_PASSWORD }}

  publish:
    needs: image
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - run: tools/release/publish join
        env:
          REGISTRY_PASSWORD: ${{ vars.REGISTRY_USER == '' && github.token || secrets.REGISTRY_PASSWORD }}
      - run: gh release create "$TAG" dist/* --verify-tag --title "$TAG" --notes "CHANGELOG.md lists the changes."
        env:
          GH_TOKEN: ${{ github.token }}
