# Permissions that the launcher requires to create a VM's macvtap interfaces.
{
  config,
  lib,
  pkgs,
  ...
}:
{
  config = lib.mkIf config.services.blixard.enable {
    # systemd resolves char-macvtap when the unit starts, so the module must be loaded by then.
    boot.kernelModules = [ "macvtap" ];

    systemd.services = lib.genAttrs [ "blixard-auto@" "blixard-vm@" ] (_: {
      path = [ pkgs.iproute2 ];
      serviceConfig = {
        DeviceAllow = [ "char-macvtap rw" ];
        # Changing links and sysctls requires CAP_NET_ADMIN, which the launcher drops before it executes the runner.
        RestrictAddressFamilies = [ "AF_NETLINK" ];
        ReadWritePaths = [ "-/proc/sys/net/ipv6/conf" ];
      };
    });
  };
}
