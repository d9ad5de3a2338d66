# The cluster secret of a host that is a cluster by itself: it shares that with nobody yet, so nobody has to bring one.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.services.blixard;
  inherit (cfg) settings;
  secret = "/var/lib/blixard/cluster-secret";
  isAlone =
    lib.all (lib.hasPrefix "${settings.node.name}@") settings.cluster.servers
    && cfg.clusterTokenFile == null
    && cfg.nodeKeyFile == null;
in
{
  config = lib.mkIf cfg.enable {
    # Anything that a person sets goes before it, mkDefault included.
    services.blixard.clusterSecretFile = lib.mkIf isAlone (lib.mkOverride 1400 secret);

    systemd.services.blixard-secret = lib.mkIf (cfg.clusterSecretFile == secret) {
      description = "Blixard cluster secret, made once";
      requiredBy = [ "blixard.service" ];
      before = [ "blixard.service" ];
      unitConfig.ConditionFileNotEmpty = "!${secret}";
      serviceConfig = {
        Type = "oneshot";
        # 32 bytes are enough, but newlines at the end don't count.
        ExecStart = "${pkgs.coreutils}/bin/dd if=/dev/urandom of=${secret} bs=48 count=1 conv=fsync status=none";
        UMask = "0077";
        StateDirectory = "blixard";
        StateDirectoryMode = "0711";
        CapabilityBoundingSet = "";
        NoNewPrivileges = true;
        PrivateNetwork = true;
        ProtectHome = true;
        ProtectSystem = "strict";
      };
    };
  };
}
