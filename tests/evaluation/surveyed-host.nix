# What check_survey.py compares of the host alpha, built by a template from the files in a directory.
{ template, directory }:
let
  pkgs = import <nixpkgs> { };
  inherit (pkgs) lib;
  hosts = import "${template}/cluster.nix" {
    inputs = import ./template-inputs.nix {
      inherit lib pkgs;
      microvm = toString <microvm>;
    };
    file = name: /. + "${directory}/${name}";
  };
  inherit (hosts.alpha) config;
  installer = config.system.build.installBootLoader.text;
  grubConfigs = lib.filter (lib.hasSuffix "-grub-config.xml.drv") (
    lib.attrNames (builtins.getContext installer)
  );
in
{
  inherit grubConfigs installer;
  inherit (config) warnings;
  inherit (config.boot) kernelParams;
  failed = map (each: each.message) (lib.filter (each: !each.assertion) config.assertions);
  fstab = config.environment.etc.fstab.text;
  mountUnits = map (mount: mount.where) config.systemd.mounts;
  hostKeys = map (key: key.path) config.services.openssh.hostKeys;
  awaited = lib.attrNames (
    lib.filterAttrs (
      name: network: lib.hasPrefix "40-" name && network.linkConfig.RequiredForOnline or "yes" != "no"
    ) config.systemd.network.networks
  );
  collector = { inherit (config.systemd.services.nix-gc) preStart requires; };
}
