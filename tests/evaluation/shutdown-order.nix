# Each way in which a host gets an address outlasts Blixard at shutdown. `a_host_that_goes_down_is_drained` tests the effect.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  inherit (import ./network-hosts.nix { inherit lib microvm pkgs; }) case nixos;

  static.ipv4.addresses = lib.singleton {
    address = "10.0.0.1";
    prefixLength = 24;
  };
  tunnel = {
    privateKeyFile = "/run/secrets/wireguard";
    peers = lib.singleton {
      publicKey = "beta";
      allowedIPs = [ "10.0.1.1/32" ];
    };
  };

  keeps =
    names: module:
    let
      after = (nixos module).systemd.targets.blixard-addresses.after;
    in
    case (lib.naturalSort names) (lib.naturalSort (map (lib.removeSuffix ".service") after));

  failures = lib.runTests {
    # The guests shut down at an uninstall only if a switch holds this lock.
    testASwitchTakesTheLockThatAnUninstallLooksFor =
      let
        mentionsLock =
          text: lib.length (builtins.split "/run/nixos/switch-to-configuration[.]lock" text) > 1;
      in
      case [ true true ] (
        map mentionsLock [
          (nixos { }).systemd.services.blixard-disable.serviceConfig.ExecStop
          (builtins.readFile (pkgs.path + "/pkgs/by-name/sw/switch-to-configuration-ng/src/main.rs"))
        ]
      );
    testScripted =
      keeps
        [
          "bond0-netdev"
          "dhcpcd"
          "network-addresses-bond0"
          "network-addresses-cluster"
          "network-addresses-eno1"
          "cluster-netdev"
        ]
        {
          networking.bonds.bond0.interfaces = [ "eno1" ];
          networking.vlans.cluster = {
            id = 7;
            interface = "bond0";
          };
          networking.interfaces.cluster = static;
        };
    testNetworkd = keeps [ "systemd-networkd" ] { networking.useNetworkd = true; };
    testNetworkManager = keeps [ "NetworkManager" ] { networking.networkmanager.enable = true; };
    testTunnels =
      keeps
        [
          "tailscaled"
          "wg-quick-wg1"
          "wireguard-wg0"
          "wireguard-wg0-peer-beta"
        ]
        {
          networking.useDHCP = false;
          networking.wireguard.interfaces.wg0 = tunnel;
          networking.wg-quick.interfaces.wg1 = tunnel;
          services.tailscale.enable = true;
        };
    testNoCycleWithATunnelThatStartsLater = keeps [ "wg-quick-early" ] {
      networking.useDHCP = false;
      networking.wg-quick.interfaces = lib.genAttrs [
        "early"
        "indirect"
        "instance"
        "last"
        "member"
        "reversed"
        "target"
      ] (_: tunnel);
      systemd.targets.vms.after = [ "blixard.service" ];
      systemd.services = {
        wg-quick-last.after = [ "multi-user.target" ];
        wg-quick-indirect.after = [ "await-dns.service" ];
        await-dns.after = [ "blixard.service" ];
        await-dns.wantedBy = [ "dns.target" ];
        wg-quick-member.after = [ "dns.target" ];
        wg-quick-target.after = [ "vms.target" ];
        wg-quick-instance.after = [ "await-vm@dns.service" ];
        "await-vm@".unitConfig.After = "blixard.service";
        # This does not delay the target that all tunnels wait for.
        report.wantedBy = [ "network-online.target" ];
        report.after = [
          "blixard.service"
          "network-online.target"
        ];
        blixard.before = [ "wg-quick-reversed.service" ];
      };
    };
  };
in
if failures == [ ] then
  runCommand "shutdown-order" { } "touch $out"
else
  throw (builtins.toJSON failures)
