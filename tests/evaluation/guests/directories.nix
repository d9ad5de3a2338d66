# Cases for ../guests.nix: shares of host directories, for a VM that is not pinned.
{ lib, ... }:
let
  inherit (lib) hasInfix;
  inherit (import ./parts.nix) isPortable share store;
  readOnly =
    tag: source:
    share "virtiofs" source
    // {
      inherit tag;
      mountPoint = "/${tag}";
      readOnly = true;
    };
  sharing = shares: { config.microvm = { inherit shares; }; };
in
{
  "read-only directories are served wherever they exist" = {
    vm =
      sharing [
        store
        (readOnly "www" "/srv/www")
        (readOnly "films" "/srv/my films")
      ]
      // {
        replicas = 2;
      };
    holds =
      { entry, replica, ... }:
      isPortable entry
      &&
        entry.needs == [
          "directory:/srv/www"
          "directory:/srv/my films"
        ]
      &&
        map (each: each.socket) replica.shares == map (name: "/run/blixard-shares/web-0${name}") [
          ".store"
          "/0"
          "/1"
        ]
      && lib.all (flag: hasInfix flag replica.binScripts.blixard-directory-share-1) [
        "--shared-dir='/srv/my films'"
        "--readonly"
        "--inode-file-handles=never"
      ];
  };
  "a directory in the store is read-only, and arrives with the runner" = {
    vm = sharing [ (share "virtiofs" "${./.}") ];
    holds =
      { entry, replica, ... }:
      entry.needs == [ "directory:${builtins.storeDir}" ]
      && hasInfix "--readonly" replica.binScripts.blixard-directory-share-0;
  };
  "a pinned VM's read-only directory requires no new feature level" = {
    vm = sharing [ (readOnly "www" "/srv/www") ] // {
      host = "alpha";
    };
    holds = { entry, units, ... }: !(entry ? needs) && units ? blixard-share-web-0-www;
  };
  "declared paths of the host are listed in the runner, and writable only for a pinned VM" = {
    vm = {
      host = "alpha";
      hostPaths = [ "/srv/my logs" ];
      config = { };
    };
    holds =
      { replica, units, ... }:
      replica.binScripts.blixard-host-paths == "#: path /srv/my logs\n"
      && units."blixard-vm@web-0".serviceConfig.ReadWritePaths == [ ''"-/srv/my logs"'' ];
  };
  "an empty list of the host's paths is in the runner too" = {
    vm = {
      hostPaths = [ ];
      stateless = true;
      config = { };
    };
    holds = { entry, replica, ... }: isPortable entry && replica.binScripts.blixard-host-paths == "";
  };
  "a read-only directory of secrets" = {
    vm = sharing [ (readOnly "keys" "/run/secrets/web") ];
    warned = ''credentials."FILE" = "/run/secrets/web/FILE"'';
  };
  "a read-only directory that the sandbox hides" = {
    vm = sharing [ (readOnly "www" "/srv/../home/joe") ];
    refused = "because VMs cannot see /srv/../home/joe";
  };
  "a writable share gets a volume to paste" = {
    vm = sharing [ (share "9p" "/srv/my wiki/") ];
    refused = ''{ image = "data.img"; mountPoint = "/mnt"; size = 1024; }'';
  };
  "a writable share gets its import command" = {
    vm = sharing [ (share "virtiofs" "/srv/my wiki/") ];
    refused = "blixard volume import web '/srv/my wiki' --image data.img --size 1G";
  };
  "a writable share of secrets gets credentials" = {
    vm = sharing [ (share "virtiofs" "/run/secrets/web") ] // {
      replicas = 2;
    };
    refused = ''credentials."FILE" = "/run/secrets/web/FILE";'';
  };
  "a shared store overlay gets a scratch volume" = {
    vm.config.microvm = {
      writableStoreOverlay = "/mnt";
      shares = [ (share "virtiofs" "/srv/overlay") ];
    };
    refused = ''scratchVolumes = [ "data.img" ];'';
  };
}
