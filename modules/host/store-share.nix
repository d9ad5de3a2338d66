# The virtiofs share of the Nix store, which this host serves to any VM that requests it. The launcher starts and stops the socket.
#
# The command comes from the VM's runner, and so from whoever may create VMs. It therefore runs without privileges or network, in
# a root directory that contains only the store.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  virtiofsd = import ./virtiofsd-units.nix { inherit config lib pkgs; };
in
{
  config = lib.mkIf config.services.blixard.enable {
    systemd.sockets."blixard-store@" = {
      description = "Socket of the Nix store share for Blixard VM %i";
      listenStreams = [ "/run/blixard-shares/%i.store" ];
      inherit (virtiofsd) socketConfig;
    };

    systemd.services."blixard-store@" = lib.recursiveUpdate (virtiofsd.service "%i") {
      description = "Nix store share for Blixard VM %i";
      # At shutdown the guest reads its store until it has stopped.
      before = [
        "blixard-auto@%i.service"
        "blixard-vm@%i.service"
      ];
      serviceConfig = {
        EnvironmentFile = "-/run/blixard/vms/%i.store-share";
        ExecStart = virtiofsd.shell ''exec "$VIRTIOFSD"'';
        DynamicUser = true;
        RuntimeDirectory = "blixard-store/%i";
        RootDirectory = "/run/blixard-store/%i";
        RootDirectoryStartOnly = true;
        BindReadOnlyPaths = [ builtins.storeDir ];
        CapabilityBoundingSet = "";
        PrivateDevices = true;
        SystemCallFilter = [
          "@system-service"
          "seccomp"
        ];
      };
    };
  };
}
