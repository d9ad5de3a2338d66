# shellcheck shell=sh
# `nix run .#demo`: runs demo.py with the NixOS test driver.
case "${1-}" in
  "")
    # The driver prints each command and the hosts' consoles to standard error, which would bury the demo's messages.
    log=$(mktemp --tmpdir blixard-demo.XXXXXX.log)
    echo "The hosts' consoles are in $log."
    if ! nixos-test-driver 2> "$log"; then
      tail --lines 30 "$log" >&2
      exit 1
    fi
    ;;
  --keep)
    echo "At the prompt: test_script() runs the demo, alpha.execute('blixard status') asks a host, Ctrl-D ends it all."
    exec nixos-test-driver --interactive
    ;;
  *)
    echo "usage: nix run .#demo [-- --keep]" >&2
    exit 2
    ;;
esac
