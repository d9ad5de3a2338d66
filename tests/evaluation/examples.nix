# Pastes each Nix example of the docs into the template, and fails if a host then fails to evaluate, or warns. Each example has
# a test of its own, because Nix does not release memory. check_install.py evaluates those that configure a flake of one's own.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  inherit (lib) hasInfix;
  filledIn = import ../scenarios/docs/getting_started_works_as_written/files.nix;
  inputs = import ./template-inputs.nix { inherit lib microvm pkgs; };

  # The examples with these words belong elsewhere.
  exceptions = [
    "cluster.servers =" # a flake of one's own
    "bridges.br0.interfaces" # likewise; the template has `bridge`
    "mkFitCheck" # likewise; the template has fit.nix
    "nodeKeyFile" # a host without the cluster secret
    "sshKey =" # site.nix
    "nixosModules.job" # the guest of a task
  ];
  examplesOf =
    page:
    lib.filter (text: !lib.any (words: hasInfix words text) exceptions) (
      map (text: lib.head (lib.splitString "```" text)) (
        lib.tail (lib.splitString "```nix\n" (lib.readFile page))
      )
    );
  isOfCluster =
    text:
    builtins.match ".*(blixard[.](cpuModel|defaultDeny|nodes|scheduling|vmDefaults|vms|volumes)|  vms[.]).*" text
    != null;
  # What the reader has declared before, by words of the examples that assume it.
  guest = ''config.system.stateVersion = "26.11";'';
  image = ''memoryMiB = 64; network = "backend";'';
  database = "vms.db = { ${guest} };";
  assumptions = {
    "after = [ \"db\" ]" = database;
    "vms.db.config =" = database;
    "vms.db.diskLimits" = database;
    "vms.db.volumes" = database;
    "vms.db.hypervisor" = database;
    "worker.placement" =
      ''vms = lib.genAttrs [ "backup" "cache" "worker" ] (_: { image = { }; ${image} });'';
    "vms.monitor" = "vms.monitor = { ${guest} };";
    "vms.legacy.image." = "vms.legacy = { image.cloudInit = { }; memoryMiB = 64; };";
    "legacy.image.usb" = "vms.legacy = { ${image} };";
    "checks.live" = ''vms.web.live = "tcp://:22";'';
    "updatePolicy = \"live\"" = ''
      vms.web.config.microvm.shares = [ { proto = "virtiofs"; tag = "store"; source = "/nix/store"; mountPoint = "/nix/.ro-store"; } ];
    '';
  };
  placeholders = {
    "MCowBQYDK2VwAyEA…=" = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";
    "url = \"…\"; hash = \"…\"" = "url = \"https://example.org/a.iso\"; hash = lib.fakeHash";
  };

  # A section that mentions bridges has told the reader to create them, and so has the whole chapter on them.
  assumesBridges =
    page: text:
    baseNameOf page == "lan-networks.md"
    || lib.any (section: hasInfix text section && hasInfix "bridge" section) (
      lib.splitString "\n## " (lib.readFile page)
    );
  withBridges = {
    "site.nix" = builtins.toFile "site.nix" (
      lib.replaceStrings [ "bridge = false" ] [ "bridge = true" ] (lib.readFile (filledIn "site.nix"))
    );
    "host.nix" = pastedInto "host.nix" ''
      services.blixard.bridges.br-dmz = { interface = "eno1"; vlan = 20; };
      services.blixard.bridges.br-wan = { interface = "eno1"; vlan = 30; };
    '';
  };

  pastedInto =
    name: text:
    let
      assumed = lib.mapAttrsToList (_: options: "{ services.blixard = { ${options} }; }") (
        lib.filterAttrs (words: _: hasInfix words text) assumptions
      );
    in
    builtins.toFile name ''
      ${lib.removeSuffix "}\n" (lib.readFile (filledIn name))}
      ${lib.replaceStrings (lib.attrNames placeholders) (lib.attrValues placeholders) text}
      imports = [ ${toString assumed} ];
      }
    '';
  check =
    page: name: text:
    let
      target = if isOfCluster text then "vms.nix" else "host.nix";
      edited = lib.optionalAttrs (assumesBridges page text) withBridges // {
        ${target} = pastedInto target text;
      };
      hosts = import ../../hosts/cluster.nix {
        inherit inputs;
        file = name: edited.${name} or (filledIn name);
      };
      inherit (hosts.alpha) config;
      failed =
        map (each: each.message) (lib.filter (each: !each.assertion) config.assertions)
        ++ config.warnings
        ++ config.services.blixard.manifestFile.warnings;
      files = [
        config.services.blixard.rendered.config
        config.services.blixard.manifestFile
      ];
    in
    lib.throwIf (failed != [ ]) "${name}: ${lib.concatLines failed}" (
      builtins.seq (builtins.toJSON files) (runCommand name { } "touch $out")
    );
  checksOf =
    page:
    lib.imap1 (
      number: text:
      let
        name = "examples-${lib.removeSuffix ".md" (baseNameOf page)}-${toString number}";
      in
      lib.nameValuePair name (check page name text)
    ) (examplesOf page);
  pages = lib.concatMap lib.filesystem.listFilesRecursive [
    ../../docs/manual
    ../../docs/tutorials
  ];
in
# The template has only x86_64 hosts.
lib.optionalAttrs pkgs.stdenv.hostPlatform.isx86_64 (lib.listToAttrs (lib.concatMap checksOf pages))
