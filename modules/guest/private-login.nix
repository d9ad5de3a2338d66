# Enables an SSH server that only the VM's host can reach, in a guest that says nothing about OpenSSH.
#
# The server has a port of its own, which the host blocks for everyone else on the guest's taps. Port 22 stays free for the
# guest's services, and for the connections that a router forwards.
{
  config,
  lib,
  options,
  pkgs,
  ...
}:
let
  inherit (config) microvm;
  port = 7426;
  # Lower than lib.mkDefault, so any other definition wins.
  priority = 1400;
  # A shared module may set options of a server that it does not enable.
  force = lib.mkOverride 10;

  types = lib.catAttrs "type" microvm.interfaces;
  # The host filters taps, but neither a macvtap nor a network card that is passed through.
  isFiltered =
    (lib.elem "bridge" types || lib.elem "tap" types)
    && !lib.elem "macvtap" types
    && !lib.any (device: device.bus == "pci") microvm.devices;

  isPrivate =
    config.services.openssh.enable && options.services.openssh.enable.highestPrio == priority;
  # An allocated id would shift those of the accounts that follow, and so change the owners of files on existing volumes.
  # Neither NixOS nor systemd allocates this one.
  sshdId = 61000;
in
{
  config = lib.mkMerge [
    { services.openssh.enable = lib.mkOverride priority (isFiltered || microvm.vsock.cid != null); }
    (lib.mkIf isPrivate {
      services.openssh = {
        ports = force [ port ];
        openFirewall = force isFiltered;
        startWhenNeeded = force false;
        # systemd listens on vsock by itself.
        listenAddresses = force (lib.optional (!isFiltered) { addr = "127.0.0.1"; });
      };
      users.users.sshd.uid = lib.mkDefault sshdId;
      users.groups.sshd.gid = lib.mkDefault sshdId;
    })
    (lib.mkIf (isPrivate && isFiltered) {
      microvm.binScripts.blixard-login-port = "#: ${toString port}";
      boot.kernelModules = [ "nf_tables" ];
      systemd.services.sshd.serviceConfig.ExecStartPre = [
        "${pkgs.nftables}/bin/nft --define port=${toString port} --file ${./login-port.nft}"
      ];
    })
  ];
}
