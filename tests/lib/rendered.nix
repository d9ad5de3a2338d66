# The files that tests/render writes down, as data: the module's units once, each claim's config and manifest, a host's defaults, and the
# page of the module's options.
{
  nixpkgs ? <nixpkgs>,
}:
let
  system = "x86_64-linux";
  pkgs = import nixpkgs { inherit system; };
  inherit (pkgs) lib;
  inherit (builtins) hashString;

  package = {
    type = "derivation";
    name = "blixard";
    outPath = "/opt/blixard";
    meta.mainProgram = "blixard";
  };

  # A store path as real ones are written (their alphabet lacks e), of a runner that isn't there.
  runner =
    instance:
    let
      name = "microvm-qemu-${instance}";
      hash = lib.replaceStrings [ "e" ] [ "z" ] (builtins.substring 0 32 (hashString "sha256" name));
    in
    "/nix/store/${hash}-${name}";

  declare =
    name:
    {
      replicas ? 1,
      ...
    }@spec:
    {
      runners = lib.genList (k: runner "${name}-${toString k}") replicas;
      hypervisor = "qemu";
      vcpus = 1;
      memoryMiB = 96;
      memoryOverheadMiB = 256;
      kvm = false;
    }
    // spec;

  standIn = {
    services.blixard = { inherit package; };
  };
  # Units take all of NixOS; what a claim's host says of Blixard doesn't.
  nixos =
    module:
    (import (nixpkgs + "/nixos/lib/eval-config.nix") {
      inherit lib pkgs system;
      modules = [
        ../../modules
        standIn
        module
      ];
    }).config;
  alone =
    module:
    import ./alone.nix { inherit lib pkgs; } {
      imports = [
        standIn
        module
      ];
    };

  # The measurements and the release compatibility test have hosts, but no scenario.py.
  directories = lib.attrsets.unionOfDisjoint (import ./scenarios.nix { inherit lib; }) {
    measure = ../measure;
    released = ../released;
  };
  hosts = lib.mapAttrs (
    _: directory:
    import (directory + "/nodes.nix") {
      cluster = import ./cluster.nix {
        inherit lib;
        carry =
          { vms, settings }:
          {
            vms = lib.mapAttrs declare vms;
            cluster = settings;
          };
      };
    }
  ) directories;

  # No more settings than it must have. It has a watchdog device, as no claim's host has.
  byDefault = {
    networking.hostName = "alpha";
    services.blixard = {
      enable = true;
      settings.cluster.servers = [ "alpha@192.168.1.1:7420" ];
    };
  };

  units =
    host:
    lib.mapAttrs (_: unit: unit.text) (
      lib.filterAttrs (name: _: lib.hasPrefix "blixard" name) (nixos host).systemd.units
    );

  common = units hosts.one_host_runs_a_vm.alpha;

  # The units that few hosts have, by their paths.
  own =
    host:
    let
      path = name: unit: if unit.overrideStrategy == "asDropin" then "${name}.d/overrides.conf" else name;
    in
    lib.mapAttrs' (name: unit: lib.nameValuePair (path name unit) unit.text) (
      removeAttrs (lib.filterAttrs (name: _: lib.hasPrefix "blixard" name) (nixos host).systemd.units) (
        lib.attrNames common
      )
    );

  rendered =
    host:
    let
      failed = lib.filter (assertion: !assertion.assertion) host.assertions;
    in
    if failed == [ ] then
      host.services.blixard.rendered
    else
      throw (lib.concatMapStrings (assertion: assertion.message) failed);
in
{
  options = import ./options.nix { inherit lib pkgs; };
  units = common;
  defaults = {
    units = units byDefault;
    inherit (rendered (alone byDefault)) config;
  };
  claims = lib.mapAttrs (
    _:
    lib.mapAttrs (
      name: host:
      let
        evaluated = alone host;
        of = rendered evaluated;
        uses = lib.any (uses: uses.host == name) (lib.attrValues of.uses);
        hasOwn = uses || evaluated.services.blixard.backups.directory != null;
      in
      of // { units = lib.optionalAttrs hasOwn (own host); }
    )
  ) hosts;
}
