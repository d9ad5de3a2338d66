# Sourced before each example: stand-ins for the programs that a host of the rig lacks.

# A command that runs until it is interrupted succeeds once it has printed a line.
blixard() {
  case " $* " in
    *' --follow '* | *' --watch '* | ' web ')
      exec 3< <(exec blixard "$@")
      read -r _ <&3 && kill $!
      ;;
    *) command blixard "$@" ;;
  esac
}

# The remote host is this one.
ssh() {
  while [[ $1 = -* ]]; do
    if [[ $1 = -[iJlLopR] ]]; then shift; fi
    shift
  done
  shift
  eval "$*"
}

scp() { cp "$1" "${2#*:}"; }

jq() { grep --count '^ *[[{]'; }

# `nix build .#nixosConfigurations.NAME.…` links a runner whose guest powers off at once.
nix() {
  rm -rf result
  ln -s "$JOB_RUNNER" result
}

nixos-rebuild() {
  rm -rf result
  install -D manifest.json result/etc/blixard/manifest.json
}
