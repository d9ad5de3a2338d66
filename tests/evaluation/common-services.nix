# Fails unless common services keep their data in a guest that has no line about storage. Each test has a few of them in one guest.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  # service → a path of its data
  groups = {
    databases = {
      etcd = "/var/lib/etcd";
      influxdb2 = "/var/lib/influxdb2";
      clickhouse = "/var/lib/clickhouse";
      postgresql = "/var/lib/postgresql";
      prometheus = "/var/lib/prometheus2";
      rabbitmq = "/var/lib/rabbitmq";
      victoriametrics = "/var/lib/private/victoriametrics";
    };
    infrastructure = {
      adguardhome = "/var/lib/private/AdGuardHome";
      mosquitto = "/var/lib/mosquitto";
      openssh = "/etc/ssh";
      postfix = "/var/lib/postfix";
      samba = "/var/lib/samba";
      syncthing = "/var/lib/syncthing";
      tailscale = "/var/lib/tailscale";
    };
    applications = {
      forgejo = "/var/lib/forgejo";
      jellyfin = "/var/lib/jellyfin";
      navidrome = "/var/lib/navidrome";
      sonarr = "/var/lib/sonarr";
      uptime-kuma = "/var/lib/private/uptime-kuma";
      vaultwarden = "/var/lib/vaultwarden";
    };
  };

  check =
    name: services:
    let
      host = import ../lib/alone.nix { inherit lib pkgs; } {
        networking.hostName = "alpha";
        services.blixard = {
          inherit microvm;
          enable = true;
          settings.cluster.servers = [ "alpha@10.0.0.1:7420" ];
          vms.app.config.system.stateVersion = "26.11";
          vms.app.config.services = lib.mapAttrs (_: _: { enable = true; }) services;
        };
      };
      vm = host.services.blixard.vms.app;
      inherit (import ../../modules/guest/persistence.nix { inherit lib; } vm.evaluated.config) persists;
      paths = lib.attrValues services ++ lib.catAttrs "path" vm.dataDirectories ++ [ "/home" ];
      failures =
        map (path: "${path} is in memory") (lib.filter (path: !persists path) paths)
        ++ lib.catAttrs "message" (lib.filter (each: !each.assertion) host.assertions)
        ++ host.warnings;
    in
    lib.throwIf (failures != [ ]) (lib.concatLines failures) (
      builtins.deepSeq host.services.blixard.rendered.manifest (runCommand name { } "touch $out")
    );
in
lib.mapAttrs' (
  group: services:
  lib.nameValuePair "common-services-${group}" (check "common-services-${group}" services)
) groups
