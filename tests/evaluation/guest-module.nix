# Which guests get the default readiness check of modules/guest/guest.nix: fails with the cases that are wrong.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  interface = type: {
    microvm.interfaces = [
      {
        inherit type;
        id = "vm-web";
        mac = "02:00:00:00:00:10";
        bridge = if type == "bridge" then "br0" else null;
      }
    ];
  };
  ssh = settings: { services.openssh = { inherit settings; }; };
  extraConfig = extraConfig: { services.openssh = { inherit extraConfig; }; };

  checked = {
    "a tap" = { };
    "a bridge" = interface "bridge";
    "the guest modules imported by both of their paths" = {
      imports = [
        ../../modules/guest/guest.nix
        ../../modules/guest/login.nix
        ../../modules/guest/job.nix
        ../../modules/guest/job.nix
      ];
    };
    "AllowUsers with root" = ssh {
      AllowUsers = [
        "joe"
        "r*t"
      ];
    };
    "DenyUsers without root" = ssh { DenyUsers = [ "rooted" ]; };
    "a restriction for another user" = extraConfig "Match User joe\n  ForceCommand internal-sftp";
  };
  unchecked = {
    "user networking" = interface "user";
    "PermitRootLogin no" = ssh { PermitRootLogin = "no"; };
    "AllowUsers without root" = ssh { AllowUsers = [ "joe" ]; };
    "AllowUsers with root from one address" = ssh { AllowUsers = [ "root@10.9.9.9" ]; };
    "AllowGroups without root" = ssh { AllowGroups = [ "wheel" ]; };
    "DenyUsers with root" = ssh { DenyUsers = [ "root" ]; };
    "DenyGroups with root" = ssh { DenyGroups = [ "ro?t" ]; };
    "no PAM, and no password of root" = ssh { UsePAM = false; };
    "other files of keys" = {
      services.openssh.authorizedKeysFiles = lib.mkForce [ "/etc/keys" ];
    };
    "a firewall that is forced shut" = {
      networking.firewall.allowedTCPPorts = lib.mkForce [ ];
    };
    "no public keys" = ssh { PubkeyAuthentication = false; };
    "a second factor" = ssh { AuthenticationMethods = "publickey,keyboard-interactive"; };
    "AllowUsers in extraConfig" = extraConfig "allowusers joe";
  };

  hasCheck =
    module:
    (import (pkgs.path + "/nixos/lib/eval-config.nix") {
      inherit lib pkgs;
      inherit (pkgs.stdenv.hostPlatform) system;
      modules = [
        (microvm + "/nixos-modules/microvm")
        ../../modules/guest/guest.nix
        (if module ? microvm then { } else interface "tap")
        module
      ];
    }).config.blixard.ready != null;
  wrong = lib.attrNames (
    lib.filterAttrs (_: module: !hasCheck module) checked // lib.filterAttrs (_: hasCheck) unchecked
  );
in
assert lib.assertMsg (
  wrong == [ ]
) "The default check is wrong for: ${lib.concatStringsSep "; " wrong}";
runCommand "guest-module" { } "touch $out"
