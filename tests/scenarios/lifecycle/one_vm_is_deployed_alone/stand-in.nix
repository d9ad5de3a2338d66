# A flake with the interface of the template, which needs no nixpkgs. tests/evaluation/check_parts.py has the real one.
# vms.json gives each VM an `edition`, which its runner prints, and optionally `fields` of its entry, a `summary`
# and a data `directory`. If the flake has a file `guest-packages`, each runner has a store image with that content.
{
  outputs =
    _:
    let
      inherit (builtins) mapAttrs toJSON;
      build =
        name: script: inputs:
        derivation (
          inputs
          // {
            inherit name;
            system = "x86_64-linux";
            builder = "/bin/sh";
            args = [
              "-ec"
              "/bin/busybox --install -s .; PATH=$PWD; mkdir $out; cd $out\n${script}"
            ];
          }
        );
      guest =
        name: edition:
        build "nixos-system-${name}-26.05" ''
          mkdir -p etc/systemd/system
          echo ExecStart=${build "server-1.${toString edition}" "" { }} > etc/systemd/system/server.service
          echo ExecStart=sshd > etc/systemd/system/sshd.service
        '' { };
      listed = path: {
        inherit path;
        unit = "server";
        persistent = true;
      };
      storeImage =
        name: edition:
        build "microvm-store-disk.erofs" ''
          cd /; rmdir $out
          echo ${name} ${toString edition} | cat - ${./guest-packages} > $out
        '' { };
      linkStoreImage =
        name: edition:
        if builtins.pathExists ./guest-packages then "ln -s ${storeImage name edition} store-disk" else "";
      runner =
        name: edition: directory:
        build "microvm-qemu-${name}" ''
          mkdir -p bin share/microvm
          echo qemu > share/microvm/hypervisor
          ln -s ${guest name edition} share/microvm/system
          ${linkStoreImage name edition}
          printf '#!/bin/sh\necho started ${name} ${toString edition}\nexec /usr/bin/tail -f /dev/null\n' > bin/microvm-run
          echo '#: directory ${toJSON (listed directory)}' > bin/blixard-data-directories
          chmod +x bin/microvm-run
        '' { };
      partOf = name: vm: {
        entry = {
          runners = [
            "${runner name (builtins.trace "evaluating ${name}" vm.edition) vm.directory or "/data"}"
          ];
          system = "x86_64-linux";
          hypervisor = "qemu";
          vcpus = 1;
          memoryMiB = 16;
          kvm = false;
          minHealthySeconds = 0;
        }
        // vm.fields or { };
        summary = vm.summary or { needs = [ ]; };
        imageChecks = [ ];
        warnings = [ ];
      };

      withParts =
        given:
        let
          parts = mapAttrs partOf (builtins.fromJSON (builtins.readFile ./vms.json)) // given;
          clusterSettings = {
            version = 1;
            cluster.lease = "fast";
          };
        in
        {
          modulesHash = "same";
          summaries = mapAttrs (_: part: part.summary) parts;
          content = clusterSettings // {
            vms = mapAttrs (_: part: part.entry) parts;
          };
          divided = {
            inherit clusterSettings parts withParts;
            identity = [ ];
          };
        };

      # As on NixOS, the agent is reloaded only if the manifest has changed.
      switch = ''
        #!/bin/sh -e
        [ $1 != boot ] || exit 0
        system=$(dirname $(dirname $0))
        before=$(cat /etc/blixard/manifest.json)
        ln -sf $system/etc/blixard/* /etc/blixard
        ln -sfn $system /nix/var/nix/gcroots/current-system
        NIXOS_ACTION=$1 blixard switching --config /etc/blixard/config.toml
        [ "$before" = "$(cat /etc/blixard/manifest.json)" ] || systemctl reload blixard
      '';
      host = manifest: {
        options.services.blixard.manifestFile.definitions = [ manifest ];
        config.services.blixard.vms = null;
        config.system.build.toplevel =
          build "system"
            ''
              mkdir -p bin etc/blixard
              echo "$manifest" > etc/blixard/manifest.json
              echo "$summaries" > etc/blixard/summaries.json
              echo "$switch" > bin/switch-to-configuration
              chmod +x bin/*
            ''
            {
              inherit switch;
              manifest = toJSON manifest.content;
              summaries = toJSON { inherit (manifest) modulesHash summaries; };
            };
        extendModules =
          { modules }:
          host (builtins.head modules { lib.mkOverride = _: value: value; }).services.blixard.manifestFile;
      };
    in
    {
      nixosConfigurations = mapAttrs (_: _: host (withParts { })) (import ./site.nix).hosts;
    };
}
