# For every guest: the credentials that its VM has, where the services of the guest find them, and its addresses.
#
# The gate gives them to the guest as a small disk, since every hypervisor has those. It finds their names and paths in a script of
# comments beside the runner.
{ config, lib, ... }:
let
  cfg = config.blixard.credentials;
  # Its first line, by which the guest knows it.
  first = "blixard-credentials";
in
{
  options.blixard.credentials = lib.mkOption {
    type = lib.types.attrsOf lib.types.str;
    default = { };
    internal = true;
  };

  config = lib.mkIf (cfg != { } || config.blixard.networks != [ ]) {
    microvm = {
      binScripts.blixard-credentials = lib.concatLines (
        lib.mapAttrsToList (name: path: "#: ${name} ${path}") cfg
      );
      # Behind the others, so that these keep their letters.
      volumes = lib.mkAfter [
        {
          image = "credentials.disk";
          autoCreate = false;
          readOnly = true;
          mountPoint = null;
          size = 0;
        }
      ];
      # A runner that is started by hand has none, and its hypervisor wants a disk. An older release of Blixard gives none either.
      preStart = ''
        if ! [ -e credentials.disk ]; then
          if [ -n "''${INVOCATION_ID-}" ]; then
            echo "this host's Blixard is too old to give the VM its credentials: upgrade it" >&2
            exit 1
          fi
          rm -f credentials.disk
          printf '%8191s\n' > credentials.disk
        fi
      '';
    };
    systemd.services.blixard-credentials = {
      description = "Credentials from the host";
      wantedBy = [ "sysinit.target" ];
      before = [
        "sysinit.target"
        "systemd-networkd.service"
      ];
      unitConfig.DefaultDependencies = false;
      serviceConfig = {
        Type = "oneshot";
        RemainAfterExit = true;
        UMask = "0077";
      };
      script = ''
        mkdir -p /run/credstore
        for disk in /sys/block/vd*; do
          disk=/dev/''${disk##*/}
          if [ "$(head -c ${toString (lib.stringLength first)} "$disk" | tr -d '\0')" = ${first} ]; then
            while read -r name value; do
              case "$name" in
                "" | ${first}) ;;
                # The interface's own address, and those that it is to have.
                network-[0-9]*)
                  mkdir -p -m 755 /run/systemd/network
                  printf %s "$value" | base64 -d | {
                    read -r mac addresses
                    printf '[Match]\nMACAddress=%s\n[Network]\n' "$mac"
                    printf 'Address=%s\n' $addresses
                    cat "/etc/blixard/$name"
                  } > "/run/systemd/network/05-blixard-$name.network"
                  chmod 644 "/run/systemd/network/05-blixard-$name.network"
                  ;;
                *) printf %s "$value" | base64 -d > "/run/credstore/$name" ;;
              esac
            done < "$disk"
          fi
        done
      '';
    };
  };
}
