# The data that tests/render writes: the module's units, each scenario's config and manifest, a host's defaults, the
# template's firewall, the root volume, the shell scripts and the options page.
{
  nixpkgs ? <nixpkgs>,
  microvm ? <microvm>,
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

  # A well-formed store path (the hash alphabet has no e) for a runner that does not exist.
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
    // removeAttrs spec [ "fromTemplate" ];

  standIn = {
    services.blixard = { inherit package; };
  };
  # Units require a full NixOS evaluation. A scenario host's Blixard options do not.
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
    upgrade = ../upgrade;
  };
  hosts = lib.mapAttrs (
    _: directory:
    import (directory + "/nodes.nix") {
      cluster = import ./cluster.nix {
        inherit lib;
        carry =
          {
            networks,
            vms,
            settings,
          }:
          {
            inherit networks;
            vms = lib.mapAttrs declare vms;
            cluster = settings;
          };
      };
    }
  ) directories;

  # A host with only the required settings. Unlike scenario hosts, it has a watchdog device.
  byDefault = {
    networking.hostName = "alpha";
    services.blixard = {
      enable = true;
      settings.cluster.servers = [ "alpha@192.168.1.1:7420" ];
    };
  };

  # NixOS creates these links without naming them in the unit.
  requiredBy =
    unit:
    lib.optionalString (unit.requiredBy != [ ]) "\n[Install]\nRequiredBy=${toString unit.requiredBy}\n";

  units =
    host:
    lib.mapAttrs (_: unit: unit.text + requiredBy unit) (
      lib.filterAttrs (name: _: lib.hasPrefix "blixard" name) (nixos host).systemd.units
    );

  common = units hosts.one_host_runs_a_vm.alpha;

  # The units of a host with optional features, by path. tests/render keeps those that differ from the common ones.
  own =
    host:
    let
      path = name: unit: if unit.overrideStrategy == "asDropin" then "${name}.d/overrides.conf" else name;
    in
    lib.mapAttrs' (name: unit: lib.nameValuePair (path name unit) (unit.text + requiredBy unit)) (
      lib.filterAttrs (name: _: lib.hasPrefix "blixard" name) (nixos host).systemd.units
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

  # The manifest and the configs that a scenario has in NixOS VMs, where its guests are microvm.nix guests.
  onNixos =
    scenario:
    let
      modules = import (directories.${scenario} + "/nodes.nix") {
        cluster = import ./cluster.nix {
          inherit lib;
          carry =
            {
              networks,
              vms,
              settings,
            }:
            {
              inherit networks;
              microvm = toString microvm;
              vms = import ./declare.nix { inherit lib; } vms;
              cluster = settings;
            };
        };
      };
      evaluated = lib.mapAttrsToList (
        _: host:
        alone {
          imports = [
            host
            ./host.nix
          ];
        }
      ) modules;
      inherit (rendered (lib.head evaluated)) manifest;
      # The real paths change with nixpkgs.
      withPlaceholders =
        name: vm: vm // { runners = lib.imap0 (k: _: runner "${name}-${toString k}") vm.runners; };
    in
    {
      configs = map (host: host.services.blixard.rendered.config) evaluated;
      manifest = manifest // {
        vms = lib.mapAttrs withPlaceholders manifest.vms;
      };
    };

  imageVms =
    let
      host = alone {
        imports = [ byDefault ];
        services.blixard = import ./image-vms.nix;
      };
      inherit (rendered host) manifest;
    in
    {
      inherit (manifest)
        firewalls
        networks
        privateNetworks
        services
        ;
      vms = lib.mapAttrs (name: vm: {
        entry = removeAttrs manifest.vms.${name} [ "runners" ];
        inherit (lib.head vm.runners) files;
      }) host.services.blixard.vms;
    };

  # NixOS's own firewall for a host of the tutorial. The rig's hosts have only nftables.
  firewall =
    lib.mapAttrsToList (_: table: "table ${table.family} ${table.name} {\n${table.content}\n}")
      (nixos {
        imports = [ hosts.getting_started_works_as_written.alpha ];
        networking.nftables.enable = true;
        networking.firewall.filterForward = true;
        services.openssh.enable = true;
      }).networking.nftables.tables;
in
{
  inherit imageVms;
  firewall = lib.concatLines firewall;
  scripts =
    import ./scripts.nix {
      inherit lib microvm;
      nixos =
        module:
        nixos {
          imports = [
            byDefault
            module
          ];
        };
    }
    // lib.mapAttrs' (
      name: vm: lib.nameValuePair "image/${name}" vm.files."bin/microvm-run"
    ) imageVms.vms;
  rootVolume = import ./root-volume.nix {
    inherit lib microvm;
    alone =
      module:
      alone {
        imports = [
          byDefault
          module
        ];
      };
  };
  onNixos = lib.genAttrs (lib.importJSON ./on-nixos.json) onNixos;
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
        # Only NixOS derives the variables of a proxy.
        hasProxy = (alone host).networking ? proxy;
        evaluated = alone {
          imports = [ host ];
          networking = lib.optionalAttrs hasProxy {
            proxy = { inherit ((nixos host).networking.proxy) envVars; };
          };
        };
        of = rendered evaluated;
        uses = lib.any (uses: uses.host == name) (lib.attrValues of.uses);
        hasOwn =
          hasProxy
          || uses
          || evaluated.services.blixard.tunnel.enable
          || of.config ? backups
          || evaluated.services.blixard.usbDevices != [ ]
          || evaluated.services.blixard.sharedStorage.mountPoints != [ ];
      in
      of
      // {
        units = lib.optionalAttrs hasOwn (own host);
        udev = evaluated.services.udev.extraRules;
      }
    )
  ) hosts;
}
