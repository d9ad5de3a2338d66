# Cases for ../guests.nix: vmDefaults.
{ lib, pkgs, ... }:
let
  withDefaults = vmDefaults: vm: holds: {
    inherit vm holds;
    host.services.blixard = {
      inherit vmDefaults;
      networks.backend.private.subnet = "10.80.0.0/24";
    };
  };
  defaults = {
    inherit pkgs;
    network = "backend";
    priority = lib.mkDefault 100;
    requires = {
      disk = "ssd";
      zone = "a";
    };
    specialArgs.site.zone = "Europe/Berlin";
    config =
      { site, ... }:
      {
        time.timeZone = lib.mkDefault site.zone;
        networking.firewall.allowedTCPPorts = [ 9100 ];
      };
  };
in
{
  "a VM gets the defaults" = withDefaults defaults { config = { }; } (
    { entry, guest, ... }:
    entry.addresses == [ "backend" ] && entry.priority == 100 && guest.time.timeZone == "Europe/Berlin"
  );
  "a VM's own options win, and the lists of its guest add up" =
    withDefaults defaults
      {
        network = lib.mkDefault [ ];
        priority = 7;
        requires.zone = "b";
        config.time.timeZone = "UTC";
        config.networking.firewall.allowedTCPPorts = [ 80 ];
      }
      (
        { entry, guest, ... }:
        !(entry ? addresses)
        && entry.priority == 7
        &&
          entry.requires == {
            disk = "ssd";
            zone = "b";
          }
        && guest.time.timeZone == "UTC"
        &&
          guest.networking.firewall.allowedTCPPorts == [
            80
            9100
          ]
      );
  "defaults from several modules merge" =
    withDefaults
      (lib.mkMerge [
        defaults
        {
          requires.rack = lib.mkDefault "1";
          rootMiB = lib.mkIf false 64;
          volumes.moveOnDrain = lib.mkIf true true;
        }
      ])
      {
        config = { };
        requires.rack = lib.mkDefault "2";
      }
      (
        { entry, ... }:
        entry.requires.zone == "a"
        && entry.requires.rack == "2"
        && entry.diskMiB == 4096
        && entry.volumes.moveOnDrain
      );
  "a default for guests leaves prebuilt runners alone" =
    withDefaults (removeAttrs defaults [ "network" ])
      {
        image = null;
        vcpus = 1;
        memoryMiB = 64;
        runners = [ "${pkgs.hello}" ];
      }
      ({ entry, ... }: entry.priority == 100 && entry.runners == [ "${pkgs.hello}" ]);
}
