# Hosts that do other things keep doing them with a private network and VMs.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  inherit (import ./network-hosts.nix { inherit lib microvm pkgs; }) case;

  manifestFile = import ../../modules/lib/mk-manifest.nix { inherit lib microvm; } {
    inherit pkgs;
    package = pkgs.hello;
    modules = lib.singleton {
      services.blixard.networks.backend.private.subnet = "10.80.0.0/24";
      services.blixard.vms.web = {
        replicas = 2;
        network = "backend";
        # With a macvtap, the guest has no default check.
        ready = null;
        config.system.stateVersion = "26.11";
        config.microvm.interfaces = lib.singleton {
          type = "macvtap";
          id = "lan";
          mac = "02:00:00:00:00:10";
          macvtap.link = "eno1";
          macvtap.mode = "bridge";
        };
      };
    };
  };
  base = {
    system.stateVersion = "26.11";
    boot.loader.systemd-boot.enable = true;
    fileSystems."/" = lib.mkDefault {
      label = "root";
      fsType = "ext4";
    };
    services.blixard = {
      inherit manifestFile;
      package = pkgs.hello;
      enable = true;
      settings.cluster.servers = [ "nixos@127.0.0.1:7420" ];
    };
  };

  tmpfs = {
    device = "none";
    fsType = "tmpfs";
  };
  links = [
    "blixard0"
    "bx-*"
    "bxv*"
    "lan-0"
    "lan-1"
  ];
  resolverOf =
    { services, ... }:
    if !services.resolved.enable then
      "own"
    else if services.resolved.settings.Resolve.DNSStubListener or true then
      "resolved on port 53"
    else
      "resolved";

  # Each host has its `module`, the `resolver` that it must get, the `complaints` of its build, and what else `holds` for its configuration.
  hosts = {
    Dhcpcd = {
      module = { };
      resolver = "resolved on port 53";
      holds =
        host:
        host.networking.dhcpcd.denyInterfaces == links
        && host.networking.dhcpcd.persistent
        && host.security.polkit.enable;
    };
    WithRevision = {
      module.system.configurationRevision = "3849b1c52e-dirty";
      resolver = "resolved on port 53";
      holds = host: host.environment.etc."blixard/revision".text == "3849b1c52e-dirty";
    };
    Docker = {
      module.virtualisation.docker.enable = true;
      resolver = "resolved";
      holds =
        host:
        host.services.blixard.firewall.allowBridged
        &&
          lib.hasInfix "DNSStubListenerExtra=127.0.0.1:7428"
            host.environment.etc."systemd/resolved.conf".text
        && lib.hasSuffix "--server=127.0.0.1#7428" host.systemd.services.blixard-dns.serviceConfig.ExecStart;
    };
    DnsServerOfTheLan = {
      module.services.blocky.enable = true;
      module.networking.firewall.interfaces.eno1.allowedUDPPorts = [ 53 ];
      resolver = "resolved";
    };
    LocalResolver = {
      module.services.dnsmasq.enable = true;
      resolver = "own";
    };
    NetworkManager = {
      module.networking.networkmanager.enable = true;
      resolver = "resolved on port 53";
      holds =
        host: host.networking.networkmanager.unmanaged == map (link: "interface-name:${link}") links;
    };
    NetworkManagerWithOwnResolver = {
      module.networking.networkmanager.enable = true;
      module.networking.networkmanager.dns = "none";
      module.services.resolved.enable = false;
      resolver = "own";
      holds = host: host.networking.networkmanager.dns == "none";
    };
    Networkd = {
      module.networking.useNetworkd = true;
      module.networking.firewall.enable = false;
      module.systemd.network.networks."30-tap".name = "vp-*-1 b*";
      module.systemd.network.networks."90-any".name = "*";
      resolver = "resolved on port 53";
      holds =
        host: host.systemd.network.networks."05-blixard".matchConfig.Name == links ++ [ "vp-web-0-0" ];
    };
    NixosInit = {
      module.system.nixos-init.enable = true;
      module.system.etc.overlay.enable = true;
      module.services.userborn.enable = true;
      resolver = "resolved on port 53";
      holds = host: lib.isString host.system.build.toplevel.drvPath;
    };
    NoNixDaemon = {
      module.nix.daemon.enable = false;
      resolver = "resolved on port 53";
      complaints = [ "the Nix daemon is disabled" ];
    };
    TmpfsRoot = {
      module.fileSystems."/" = tmpfs;
      resolver = "resolved on port 53";
      complaints = [ "/var/lib/blixard is on a tmpfs" ];
    };
    DisposableTmpfsRoot = {
      module.fileSystems."/" = tmpfs;
      module.services.blixard.settings.node.allow_volatile_data = true;
      resolver = "resolved on port 53";
    };
    TmpfsRootWithPersistence = {
      module.fileSystems."/" = tmpfs;
      module.fileSystems."/var/lib" = {
        label = "state";
        fsType = "ext4";
      };
      resolver = "resolved on port 53";
    };
  };

  testOf =
    {
      module,
      resolver,
      complaints ? [ ],
      holds ? _: true,
    }:
    let
      host =
        (import (pkgs.path + "/nixos/lib/eval-config.nix") {
          inherit lib pkgs;
          system = null;
          modules = [
            ../../modules
            base
            module
          ];
        }).config;
      failed = lib.filter (each: !each.assertion) host.assertions;
      said = lib.subtractLists manifestFile.warnings host.warnings ++ lib.catAttrs "message" failed;
    in
    case
      {
        inherit complaints resolver;
        holds = true;
      }
      {
        resolver = resolverOf host;
        complaints = map (message: lib.findFirst (text: lib.hasInfix text message) message complaints) said;
        holds = holds host;
      };
  failures = lib.runTests (
    lib.mapAttrs' (name: host: lib.nameValuePair "test${name}" (testOf host)) hosts
  );
in
if failures == [ ] then
  runCommand "ordinary-hosts" { } "touch $out"
else
  throw (builtins.toJSON failures)
