# Generates the cluster secret of a single-host cluster, so that the user does not have to provide one.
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
    # Any user definition takes precedence, even with mkDefault.
    services.blixard.clusterSecretFile = lib.mkIf isAlone (lib.mkOverride 1400 secret);

    systemd.services.blixard-secret = lib.mkIf (cfg.clusterSecretFile == secret) {
      description = "Blixard cluster secret generation";
      requiredBy = [ "blixard.service" ];
      before = [ "blixard.service" ];
      unitConfig.ConditionFileNotEmpty = "!${secret}";
      serviceConfig = {
        Type = "oneshot";
        # 32 bytes are enough, but trailing newlines are ignored.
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
