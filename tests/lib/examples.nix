# A check for each of these pages, which fails if a Nix example fails to evaluate on a host, or fails an assertion. One check
# of all pages would need over 5 GB to evaluate.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  pages = [
    ../../README.md
    ../../docs/how-to/back-up-volumes.md
    ../../docs/how-to/check-vm-health.md
    ../../docs/how-to/connect-vms.md
    ../../docs/how-to/notify-a-chat.md
    ../../docs/how-to/provide-secrets-and-files.md
    ../../docs/how-to/publish-services.md
    ../../docs/how-to/restrict-vms.md
    ../../docs/how-to/run-vms.md
    ../../docs/how-to/share-host-resources.md
    ../../docs/how-to/store-fewer-runners.md
    ../../docs/how-to/take-snapshots.md
    ../../docs/how-to/update-vms.md
    ../../docs/how-to/use-other-networks.md
    ../../docs/how-to/use-rented-servers.md
    ../../docs/how-to/use-volumes.md
    ../../docs/tutorials/existing-flake.md
    ../../docs/tutorials/migrate-existing-vms.md
  ];
  blocks =
    page:
    let
      behindFences = lib.tail (lib.splitString "```nix\n" (lib.readFile page));
    in
    map (text: lib.head (lib.splitString "\n```" text)) behindFences;
  # An example that begins with an option is the body of a module.
  whole = text: if lib.hasPrefix "{" text then text else "{\n${text}\n}";
  module = text: import (builtins.toFile "example.nix" (whole text));
  # An example of one option of the VM `web`, or of an option of a host that has VMs.
  assumesVm = text: lib.hasPrefix "services.blixard.vms.web." text || !lib.hasInfix "vms" text;
  evaluated =
    text:
    import ./alone.nix { inherit lib pkgs; } {
      imports = [ (module text) ];
      networking.hostName = "alpha";
      services.blixard = {
        inherit microvm;
        enable = true;
        package = pkgs.callPackage ../../package.nix { };
        settings.cluster.servers = lib.mkDefault [ "alpha@10.0.0.1:7420" ];
        vms = lib.mkIf (assumesVm text) { web.config = ../../modules/guest.nix; };
      };
    };
  refused =
    page: text:
    let
      host = evaluated text;
      failed = lib.filter (assertion: !assertion.assertion) host.assertions;
    in
    if failed == [ ] then
      # Not deepSeq: it follows a derivation's attributes into all of nixpkgs, while toJSON stops at its path.
      builtins.seq (builtins.toJSON { inherit (host.services.blixard.rendered) config manifest uses; }) ""
    else
      lib.concatMapStrings (assertion: "${baseNameOf page}: ${assertion.message}") failed;
  check =
    page:
    let
      name = "examples-${lib.toLower (lib.removeSuffix ".md" (baseNameOf page))}";
      found = lib.concatMapStrings (refused page) (blocks page);
    in
    lib.nameValuePair name (if found == "" then runCommand name { } "touch $out" else throw found);
in
lib.listToAttrs (map check pages)
