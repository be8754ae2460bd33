name: CI
on:
  push: { branches: [main] }
  pull_request:
  schedule: [{ cron: "17 2 * * *" }]
  workflow_dispatch:
permissions: { contents: read }
jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        # Each part of the nightly run has a machine of its own.
        command: >-
          ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '[".ci/run"]' ||
          '[".ci/nightly change", ".ci/nightly interop single cores seeds fuzz", ".ci/nightly oracle migration", ".ci/nightly logins mqtt dormant",
          ".ci/nightly strict", ".ci/nightly upgrade site", ".ci/nightly soak", ".ci/nightly image", ".ci/nightly fresh", ".ci/nightly rates"]') }}
    runs-on: ubuntu-latest
    timeout-minutes: 240
    # The scripts install what they need from Debian. Some suites mount disks and make network namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /var/tmp
    env:
      TMPDIR: /var/tmp
    steps:
      # The parts upgrade and rates build earlier commits.
      - uses: actions/checkout@v4
        with: { fetch-depth: 0 }
      - if: endsWith(matrix.command, 'image')
        uses: mamba-org/setup-micromamba@v2
        with: { micromamba-binary-path: /usr/local/bin/micromamba, init-shell: none }
      - run: git config --global --add safe.directory "$PWD" && ${{ matrix.command }}
