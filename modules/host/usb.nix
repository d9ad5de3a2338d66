# Lets VMs open the USB devices of `image.usb`. Only this host's own configuration grants that; a manifest grants nothing.
{ config, lib, ... }:
let
  cfg = config.services.blixard;
  idOf = need: lib.defaultTo [ ] (builtins.match "usb:(.{9}).*" need);
  rules = lib.concatMapStrings (id: ''
    SUBSYSTEM=="usb", ENV{DEVTYPE}=="usb_device", ATTR{idVendor}=="${lib.substring 0 4 id}", ATTR{idProduct}=="${lib.substring 5 4 id}", OWNER="${cfg.settings.vms.user}"
  '') (lib.unique (map lib.toLower cfg.usbDevices));
  udevadm = "${config.systemd.package}/bin/udevadm";
in
{
  options.services.blixard.usbDevices = lib.mkOption {
    type = lib.types.listOf (import ../lib/usb-id.nix { inherit lib; });
    default = lib.concatMap idOf cfg.rendered.needs;
    defaultText = lib.literalMD "the ids in the `image.usb` of all VMs that this host declares";
    example = [ "10c4:ea60" ];
    description = "USB devices of this host that VMs may use. Set it on a host that does not declare the VMs.";
  };

  config = lib.mkIf (cfg.enable && cfg.usbDevices != [ ]) {
    services.udev.extraRules = rules;

    systemd.services =
      lib.genAttrs [ "blixard-auto@" "blixard-vm@" ] (_: {
        serviceConfig.DeviceAllow = [ "char-usb_device rw" ];
      })
      // {
        # udev applies a new rule only at the next event of a device.
        blixard-usb = {
          description = "Blixard access to USB devices";
          wantedBy = [ "multi-user.target" ];
          after = [ "systemd-udevd.service" ];
          restartTriggers = [ rules ];
          serviceConfig = {
            Type = "oneshot";
            RemainAfterExit = true;
            ExecStart = [
              "${udevadm} control --reload"
              "${udevadm} trigger --subsystem-match=usb"
            ];
            CapabilityBoundingSet = "";
          };
        };
      };
  };
}
