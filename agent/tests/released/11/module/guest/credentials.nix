# Imported by every guest: installs the VM's credentials for the guest's services, and its addresses.
#
# The launcher passes them on a small disk, because every hypervisor supports disks. It reads their names and paths from
# a comment-only script in the runner.
{ config, lib, ... }:
let
  cfg = config.blixard.credentials;
  # The disk's first line, which identifies it to the guest.
  first = "blixard-credentials";
  # Only the last directory needs the mode, and the addresses are split on purpose. Without strict checks, this comment
  # would only change the runner, and so restart the VM at an upgrade.
  lintExceptions = lib.optionalString config.systemd.services.blixard-credentials.enableStrictShellChecks "# shellcheck disable=SC2086,SC2174\n";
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
      # After the other volumes, so that they keep their drive letters.
      volumes = lib.mkAfter [
        {
          image = "credentials.disk";
          autoCreate = false;
          readOnly = true;
          mountPoint = null;
          size = 0;
        }
      ];
      # A manually started runner has no such disk, but the hypervisor requires one. Older versions of Blixard do not
      # provide it either.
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
        ${lintExceptions}for disk in /sys/block/vd*; do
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
