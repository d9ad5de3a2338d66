# Imported by every guest: provides its credentials and saved files before activation, in which sops-nix and agenix decrypt.
#
# The initrd has loaded the disk driver by then. The services of credentials.nix and saved-files.nix still run later: only
# then do users, /etc and all mounts exist.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (config.blixard) credentials savedFiles;

  installCredentials = ''
    (
      umask 0077
      mkdir -p /run/credstore
      for disk in /sys/block/vd*; do
        disk=/dev/''${disk##*/}
        [ "$(head -c 19 "$disk" | tr -d '\0')" = blixard-credentials ] || continue
        while read -r name value; do
          case "$name" in
            "" | blixard-credentials | network-[0-9]*) ;;
            *) printf %s "$value" | base64 -d > "/run/credstore/$name" ;;
          esac
        done < "$disk"
      done
    )
  '';

  archivers = lib.makeBinPath [
    pkgs.gnutar
    pkgs.gzip
  ];
  # Without the working directory, the service starts with no state, and nothing is saved until its own restore has succeeded.
  restoreSavedFiles = ''
    PATH=${archivers}:$PATH ${pkgs.runtimeShell} ${./saved-files.sh} restore ${lib.escapeShellArgs savedFiles}
    rm -rf /run/blixard-files
  '';

  # With userborn or systemd-sysusers, these decrypt instead. They must not read a key while it is being written again.
  decryptingServices = [
    "agenix-install-secrets.service"
    "sops-install-secrets.service"
  ];
  # These run before the mounts, and may read a secret.
  userServices = [
    "sops-install-secrets-for-users.service"
    "systemd-sysusers.service"
    "userborn.service"
  ];
in
{
  config = lib.mkMerge [
    (lib.mkIf (credentials != { } || savedFiles != [ ]) {
      # Scripts run in the order of their names, each after its dependencies. A live update must not restore older files.
      system.activationScripts."00-blixard-files" = ''
        if ! [ -e /run/booted-system ]; then
          ${lib.optionalString (credentials != { }) installCredentials}
          ${lib.optionalString (savedFiles != [ ]) restoreSavedFiles}
        fi
      '';
    })
    (lib.mkIf (credentials != { }) {
      systemd.services.blixard-credentials.before = decryptingServices ++ userServices;
    })
    (lib.mkIf (savedFiles != [ ]) {
      # This service waits for all mounts, so they use the files of the first restore.
      systemd.services.blixard-saved-files.after = decryptingServices;
    })
    # nixos-init runs no activation script at boot. The service of the credentials is early enough without one.
    (lib.mkIf (savedFiles != [ ] && config.system.nixos-init.enable) {
      systemd.services.blixard-early-files = {
        description = "Saved files that the guest needs before its mounts";
        wantedBy = [ "sysinit.target" ];
        before = decryptingServices ++ userServices ++ [ "local-fs-pre.target" ];
        # A live update must not restore older files, also if it adds this unit.
        restartIfChanged = false;
        unitConfig.ConditionPathExists = "!/run/blixard-files";
        unitConfig.DefaultDependencies = false;
        serviceConfig.Type = "oneshot";
        serviceConfig.RemainAfterExit = true;
        script = restoreSavedFiles;
      };
    })
  ];
}
