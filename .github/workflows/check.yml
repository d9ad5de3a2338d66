name: Check

on:
  push:
    branches: [main]
  pull_request:
  # Advisories appear, and NixOS changes, without a commit.
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  flake:
    name: flake checks
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Give Nix builders access to KVM
        run: |
          echo 'KERNEL=="kvm", MODE="0666"' | sudo tee /etc/udev/rules.d/99-kvm.rules
          sudo udevadm control --reload
          sudo chmod 666 /dev/kvm
      - uses: cachix/install-nix-action@v31
        with:
          extra_nix_config: system-features = big-parallel kvm nixos-test
      - run: nix flake check
      # Each in a process of its own, because Nix keeps what it has evaluated. Those of `checks` have run already.
      - name: Build the other tests
        run: |
          status=0
          checks=$(nix eval --json .#checks.x86_64-linux --apply builtins.attrNames)
          for test in $(nix eval --json .#tests --apply builtins.attrNames | jq -r --argjson checks "$checks" '(. - $checks)[]'); do
            nix build --no-link --print-build-logs ".#tests.$test" || status=1
          done
          exit "$status"
      - name: Follow the installation steps, and limit the memory of nix flake check
        run: |
          NIX_PATH=$(nix flake archive --json | jq -r '.inputs | "nixpkgs=\(.nixpkgs.path):microvm=\(.microvm.path)"')
          export NIX_PATH
          python3 tests/packaging/check_install.py
          python3 tests/packaging/check_flake.py

  # The template follows the user's nixpkgs, which is newer than flake.lock.
  newest-inputs:
    name: newest ${{ matrix.branch }} NixOS and microvm.nix
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        branch: [unstable, stable]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: cachix/install-nix-action@v31
      - name: Fetch the inputs
        run: |
          nix_path=$(tests/fetch-inputs ${{ matrix.branch }})
          echo "NIX_PATH=$nix_path" >> "$GITHUB_ENV"
      - name: Evaluate the template, the quick start and the tutorials
        run: python3 tests/packaging/check_install.py
      - name: Evaluate the tests of the flake
        run: tests/evaluation/run
      - name: Evaluate surveyed hosts
        run: python3 tests/evaluation/check_survey.py
      - name: Evaluate the template as deploy does
        run: python3 -B tests/evaluation/check_parts.py

  tests:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        command:
          - tests/all --shard 1/3
          - tests/all --shard 2/3
          - tests/all --shard 3/3
          - tests/tarball
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version-file: agent/daemon/ui/package.json
      # The rig's hosts run Debian, so the agent must link against Debian's glibc.
      - name: Run it on Debian 12
        run: |
          docker run --rm --init --privileged --cgroupns=host \
            --volume /dev:/dev --volume /tmp --volume /var/cache/blixard-rig \
            --volume "$(dirname "$(command -v node)")/..:/opt/node:ro" \
            --volume "$PWD:/source" --workdir /source rust:1.100-bookworm \
            sh -c 'PATH=/opt/node/bin:$PATH ${{ matrix.command }}'

  dependencies:
    name: advisories, licences and sources
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: EmbarkStudios/cargo-deny-action@v2
