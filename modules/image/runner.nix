# Builds the runners of a VM with `image`; see docs/reference/runner-contract.md.
#
# A runner does not depend on Blixard's package, because every upgrade would otherwise restart the VM.
{
  cfg,
  lib,
  pkgs,
}:
let
  inherit (lib) concatLines optional optionalAttrs;
  devices = import ./devices.nix { inherit lib; };
  inherit (import ../guest/guests.nix { inherit cfg lib pkgs; }) networkOf settingsOf;
  unpackers = import ./unpackers.nix;

  list = entries: concatLines (map (entry: "#: ${entry}") entries);
  # An empty list is left out.
  listFile = name: entries: optionalAttrs (entries != [ ]) { "bin/blixard-${name}" = list entries; };

  networksOf = name: vm: lib.remove null (map (networkOf vm) (devices.interfaces name vm.image 0));

  volumesOf =
    vm: guestPkgs:
    let
      ofDisk =
        disk:
        {
          image = disk.file;
          inherit (disk) sizeMiB;
          seed =
            if disk.source != null then
              { source = "${disk.source}"; }
            else
              { imported = disk.slot == 0 && vm.image.cdrom == null; };
        }
        // optionalAttrs (disk.sectorSize != 512) { inherit (disk) sectorSize; };
    in
    map ofDisk (devices.disks vm.image)
    ++ optional (vm.image.firmware == "uefi") {
      image = "efivars.img";
      seed.source = guestPkgs.OVMF.variables;
    };

  # The text of each file of replica k's runner, by path.
  filesOf =
    name: vm: k:
    let
      guestPkgs = lib.defaultTo pkgs vm.pkgs;
      instance = "${name}-${toString k}";
      hasCloudInit = devices.hasCloudInit vm.image;
      interfaces = map (
        interface:
        interface
        // {
          network = lib.mapNullable settingsOf (networkOf vm interface);
        }
      ) (devices.interfaces name vm.image k);
      having = attribute: lib.filter (interface: interface.${attribute} != null) interfaces;
      arguments = import ./qemu.nix {
        inherit
          lib
          vm
          instance
          interfaces
          hasCloudInit
          ;
        disks = devices.disks vm.image;
        uefiFirmware = guestPkgs.OVMF.firmware;
      };
      cloudInit = optionalAttrs hasCloudInit (
        import ./cloud-init.nix {
          inherit
            lib
            vm
            instance
            interfaces
            ;
        }
      );
    in
    {
      "bin/microvm-run" = "#!${guestPkgs.runtimeShell}\n" + ''
        if ! [ -e root.img ]${lib.optionalString hasCloudInit " || ! [ -e cloud-init.disk ]"}; then
          echo "this host's Blixard is too old to create the VM's disks: upgrade it" >&2
          exit 1
        fi
        exec -a microvm@${instance} ${guestPkgs.qemu_kvm}/bin/qemu-system-x86_64 \
          ${lib.concatStringsSep " \\\n  " arguments}
      '';
      "share/microvm/hypervisor" = "qemu\n";
      "share/microvm/tap-flags" = "vnet_hdr${
        lib.optionalString (vm.image.netQueues > 1) " multi_queue"
      }\n";
      "share/microvm/tap-interfaces" = concatLines (map (interface: interface.id) interfaces);
    }
    // listFile "volumes" (
      [ "path ${lib.makeBinPath (unpackers guestPkgs)}" ]
      ++ map (volume: "volume ${builtins.toJSON volume}") (volumesOf vm guestPkgs)
    )
    // listFile "bridges" (map (interface: "${interface.id} ${interface.bridge}") (having "bridge"))
    // listFile "addresses" (map (interface: "${interface.mac} ${interface.id}") (having "network"))
    // listFile "static-addresses" (map (ip: "address ${ip}") (devices.staticIps vm.image))
    // listFile "usb" (map (selector: "device ${selector}") (devices.usbSelectors vm.image))
    // listFile "service" (optional vm.service.enable (toString vm.service.network))
    // listFile "credentials" (lib.mapAttrsToList (name: path: "${name} ${path}") vm.credentials)
    // listFile "cloud-init" (
      map (file: "${file} share/cloud-init/${file}") (lib.attrNames cloudInit)
      ++ optional (vm.image.cloudInitFile != null) "user-data ${vm.image.cloudInitFile}"
    )
    // lib.mapAttrs' (file: text: lib.nameValuePair "share/cloud-init/${file}" "${text}\n") cloudInit
    // optionalAttrs (vm.hostPaths != null) {
      "bin/blixard-host-paths" = list (map (path: "path ${path}") vm.hostPaths);
    }
    // optionalAttrs vm.snapshotBeforeUpdate { "bin/blixard-snapshot-before-update" = ""; };

  buildRunner =
    name: vm: k:
    let
      files = filesOf name vm k;
      install = path: text: ''
        install -D -m ${
          if path == "bin/microvm-run" then "555" else "444"
        } ${pkgs.writeText (baseNameOf path) text} "$out/${path}"
      '';
    in
    pkgs.runCommand "blixard-image-${name}-${toString k}" { passthru = { inherit files; }; } (
      lib.concatStrings (lib.mapAttrsToList install files)
    );
in
{
  inherit networksOf;
  buildRunners = name: vm: lib.genList (buildRunner name vm) vm.replicas;
}
