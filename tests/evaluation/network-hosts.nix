# A host with a private network, evaluated alone or within NixOS, and the cases of the checks that use it.
{
  lib,
  pkgs,
  # microvm.nix's source
  microvm,
}:
let
  base = {
    networking.hostName = "alpha";
    system.stateVersion = "26.11";
    services.blixard = {
      inherit microvm;
      enable = true;
      openFirewall = lib.mkDefault true;
      clusterSecretFile = "/run/secrets/blixard";
      settings.cluster.servers = [
        "alpha@10.0.0.1:7420"
        "beta@10.0.1.1:7420"
      ];
      networks.backend.private.subnet = "10.80.0.0/24";
      vms = { };
    };
  };
  alone =
    blixard:
    import ../lib/alone.nix { inherit lib pkgs; } {
      imports = [ base ];
      services = { inherit blixard; };
    };
  nixos =
    module:
    (import (pkgs.path + "/nixos/lib/eval-config.nix") {
      inherit lib pkgs;
      system = null;
      modules = [
        ../../modules
        base
        module
      ];
    }).config;

  case = expected: expr: { inherit expected expr; };
  # Each refusal of the module must contain one of these texts, and each text must be in one.
  refuses =
    texts: host:
    let
      failed = map (each: each.message) (lib.filter (each: !each.assertion) host.assertions);
      known = message: lib.findFirst (text: lib.hasInfix text message) message texts;
    in
    case (lib.naturalSort texts) (
      lib.naturalSort (lib.unique (map known (lib.filter (lib.hasPrefix "services.blixard") failed)))
    );
in
{
  inherit
    alone
    base
    case
    nixos
    refuses
    ;
}
