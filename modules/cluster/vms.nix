# The VMs: declared by a microvm.nix guest configuration, or by ready runners.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib)
    head
    length
    literalExpression
    literalMD
    mkOption
    types
    ;
  cfg = config.services.blixard;

  hypervisors = import ../lib/hypervisors.nix;
  check = types.strMatching "(tcp|http)://[^[:space:]]+|exec:.+";
  replica = import ../guest/replica.nix { inherit lib; };
  microvmHostOptions = import ../lib/microvm-host-options.nix;
  isStated = import ../lib/is-stated.nix { inherit lib; };
  inherit (import ../guest/guests.nix { inherit cfg lib; }) buildRunners evaluate networksOf;

  vmModule =
    {
      name,
      config,
      options,
      ...
    }:
    let
      guest = config.evaluated.config;
      fromGuest = config.config != null;
      fromRunner =
        attribute: default:
        if config.runners == [ ] then default else (head config.runners).${attribute} or default;
      # A volume that microvm.nix does not create may have no size, and counts all the same.
      sizeOf = volume: lib.max 1 (if (builtins.tryEval volume.size).success then volume.size else 0);
      # A read-only image that preStart provides, such as a seed disk, exists on any host.
      isLocal =
        volume:
        !lib.hasPrefix "/" volume.image
        && (volume.autoCreate || !volume.readOnly || !lib.hasInfix volume.image guest.microvm.preStart);
      macvtaps = lib.filter (interface: interface.type == "macvtap") guest.microvm.interfaces;
    in
    {
      imports = [
        ./vm-devices.nix
        {
          # These exist only so that the build can name what to use instead.
          options = lib.mapAttrs (
            _: _:
            mkOption {
              type = types.raw;
              visible = false;
            }
          ) microvmHostOptions;
        }
      ];

      options = {
        config = mkOption {
          type = types.nullOr types.deferredModule;
          default = null;
          example = literalExpression ''
            {
              microvm.mem = 512;
              microvm.interfaces = [ { type = "tap"; id = "vm-web"; mac = "02:00:00:00:00:10"; } ];
              services.nginx.enable = true;
            }
          '';
          description = ''
            Configuration of the VM as a microvm.nix guest, which is a NixOS configuration with options below
            `microvm`. All replicas are built from it. Replica K of the VM `web` has the host name `web-K`, unless {option}`hostName` is
            set, and a machine id of its own. K is added to the MAC address of each interface and to the vsock id, and appended
            to the name of each tap. Settings that must differ between replicas, such as static addresses, can be
            chosen in the guest by `matchConfig.Host` of systemd-networkd.
          '';
        };
        pkgs = mkOption {
          type = types.pkgs;
          default = pkgs;
          defaultText = literalExpression "pkgs";
          example = literalExpression "inputs.nixpkgs.legacyPackages.aarch64-linux";
          description = ''
            Packages that {option}`config` is built with. In a cluster with hosts of several systems they say which of
            these the VM is for.
          '';
        };
        specialArgs = mkOption {
          type = types.lazyAttrsOf types.raw;
          default = { };
          example = literalExpression "{ inherit inputs; }";
          description = "Arguments for the modules in {option}`config`, also where these import others.";
        };
        runners = mkOption {
          type = types.listOf types.pathInStore;
          default = if fromGuest then buildRunners name config else [ ];
          defaultText = literalMD "one for each replica, built from {option}`config`";
          description = ''
            Finished runners, as microvm.nix builds them, one for each replica; set instead of {option}`config`. Each
            needs its own tap names, MAC addresses and vsock id: a VM whose tap another VM has doesn't start.
          '';
        };
        replicas = mkOption {
          type = types.ints.positive;
          default = if fromGuest then 1 else lib.max 1 (length config.runners);
          defaultText = literalMD "1, or the number of {option}`runners`";
          description = ''
            Number of instances of this VM in the cluster. They run on different hosts as far as there are enough.
            Instances that fit on no host wait, and {command}`blixard explain` says why.
          '';
        };
        hostName = mkOption {
          type = types.nullOr (types.strMatching "[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?");
          default = null;
          example = "mail";
          description = ''
            Host name of a VM with one replica; with null it is that of the instance, such as `mail-0`. Networks that the
            guest chooses by `matchConfig.Host` have to name it, too.
          '';
        };
        hypervisor = mkOption {
          type = types.enum hypervisors;
          default = if fromGuest then guest.microvm.hypervisor else fromRunner "hypervisor" "qemu";
          defaultText = literalMD "the hypervisor of the guest or of the runner";
          description = ''
            Hypervisor that the runners use. The VM is placed only on hosts that offer it. It also sets the default of
            {option}`memoryOverheadMiB`.
          '';
        };
        system = mkOption {
          type = types.str;
          default = config.pkgs.stdenv.hostPlatform.system;
          defaultText = literalExpression "config.pkgs.stdenv.hostPlatform.system";
          description = ''
            System that the runners are built for. The VM is placed only on hosts of this system. Set it for
            {option}`runners`; with {option}`config`, set {option}`pkgs` instead.
          '';
        };
        vcpus = mkOption {
          type = types.ints.positive;
          default =
            if fromGuest then
              guest.microvm.vcpu
            else
              throw "services.blixard.vms.${name}: state vcpus, which can't be read from ready runners.";
          defaultText = literalExpression "config.microvm.vcpu";
          description = ''
            Number of virtual processors of each replica. It is read from {option}`config`, and must be set with
            {option}`runners`. Each takes one processor of a host, and the VM can't use more than this: with too few
            it is slow.
          '';
        };
        memoryMiB = mkOption {
          type = types.ints.positive;
          default =
            if fromGuest then
              guest.microvm.mem + guest.microvm.hotplugMem
            else
              throw "services.blixard.vms.${name}: state memoryMiB, which can't be read from ready runners.";
          defaultText = literalExpression "config.microvm.mem + config.microvm.hotplugMem";
          description = ''
            Memory of the guest, in MiB. It is read from {option}`config`, and must be set with {option}`runners`. The
            VM may use this much and {option}`memoryOverheadMiB`; with too little the kernel kills it.
          '';
        };
        memoryOverheadMiB = mkOption {
          type = types.nullOr types.ints.unsigned;
          default = null;
          description = ''
            Memory that the hypervisor needs beside the guest's, in MiB, without the page tables for that. With null the
            agent uses its own figure for the hypervisor. With too little the kernel kills the VM when it is busy.
          '';
        };
        hotplugMiB = mkOption {
          type = types.nullOr types.ints.unsigned;
          default =
            if fromGuest && config.hypervisor == "cloud-hypervisor" && guest.microvm.hotplugMem > 0 then
              guest.microvm.hotplugMem
            else
              null;
          defaultText = literalMD "`config.microvm.hotplugMem` for cloud-hypervisor, which can plug in as much again";
          description = ''
            Memory in MiB that the guest can be given while it runs, beside {option}`memoryMiB`. A host keeps it free for
            the VM.
          '';
        };
        diskMiB = mkOption {
          type = types.ints.unsigned;
          default = lib.foldl' (sum: volume: sum + sizeOf volume) 0 (
            lib.filter isLocal config.persistentVolumes
          );
          defaultText = literalMD "the sizes of the `config.microvm.volumes` in the VM's own directory, without {option}`scratchVolumes`";
          description = ''
            Disk space in MiB that the volumes of a replica take on its host. With more than 0 the VM stays on the
            host where its volumes are, and its failover is manual. With 0 it starts on other hosts without its data,
            so set this for {option}`runners` with volumes.
          '';
        };
        kvm = mkOption {
          type = types.bool;
          default = if fromGuest then guest.microvm.cpu == null || config.hypervisor != "qemu" else true;
          defaultText = literalMD "true, unless `config.microvm.cpu` has QEMU emulate a processor";
          description = ''
            Whether the VM needs {file}`/dev/kvm`, and is placed only on hosts that have it. With false, a VM that
            does need it fails on hosts without.
          '';
        };
        requires = mkOption {
          type = types.attrsOf types.str;
          default = { };
          example = {
            zone = "a";
          };
          description = ''
            Labels that a host must have for this VM ({option}`services.blixard.settings.node.labels`). While no host
            has all of them, the VM waits.
          '';
        };
        host = mkOption {
          type = types.nullOr types.str;
          default = null;
          example = "alpha";
          description = ''
            Host on which alone the VM runs ({option}`services.blixard.settings.node.name`). It may then use directories, disks,
            interfaces and devices of that host: shares other than the Nix store, volumes whose image is a path such as
            {file}`/dev/zvol/tank/web`, macvtaps in `passthru` mode, and `microvm.devices`. The VM waits while the host is
            drained or lost.
          '';
        };
        credentials = mkOption {
          # A path in Nix would be copied to the store, which everybody can read.
          type = types.attrsOf (types.strMatching "/[^[:space:]]+");
          default = { };
          example = {
            db-password = "/run/secrets/db-password";
          };
          description = ''
            Secrets of the guest, each in a file of the host that the user `blixard-vm` may read. A service of the guest gets one by `serviceConfig.LoadCredential = "db-password";`. Every host that may run the VM needs the
            files. A change of a file holds once the VM is started anew.
          '';
        };
        savedFiles = mkOption {
          type = types.listOf (types.strMatching "/.+");
          default = [ ];
          example = [
            "/etc/ssh/ssh_host_ed25519_key"
            "/var/lib/acme"
          ];
          description = ''
            Files and directories of the guest that it has again wherever it starts next, without a volume: host keys,
            certificates. Each replica has its own. They are saved every minute and when the guest stops, and may have 28 KiB
            together when packed. The cluster's servers keep them, readable for root.
          '';
        };
        restart = mkOption {
          type = types.enum [
            "always"
            "on-failure"
            "never"
          ];
          default = "always";
          description = ''
            Rule for a VM that has ended by itself: "always" starts it again, "on-failure" only after a failure
            such as a kernel panic, "never" leaves it stopped. A guest that reboots ends its VM without a failure, so it comes
            back only with "always".
          '';
        };
        notifies = mkOption {
          type = types.bool;
          # cloud-hypervisor passes the socket's address to the guest by SMBIOS, which it has only on x86_64.
          default = fromRunner "supportsNotifySocket" false && config.system == "x86_64-linux";
          defaultText = literalMD "as the runner says on x86_64, otherwise false";
          description = ''
            Whether the runner itself tells systemd that the guest has booted. With true for a runner that doesn't,
            the VM is killed after {option}`startTimeoutSeconds`, unless it passes its check.
          '';
        };
        failover = mkOption {
          type = types.enum [
            "automatic"
            "manual"
          ];
          default = "automatic";
          description = ''
            Rule for the case that the VM's host is cut off or lost. "automatic": the host stops the VM in time, and
            another host starts it. "manual": the VM runs on where it is, and starts on another host only after
            {command}`blixard node confirm-dead`. VMs with {option}`diskMiB`, and all VMs of a cluster with fewer than
            three servers, are always manual.
          '';
        };
        priority = mkOption {
          type = types.ints.between 0 1000;
          default = 500;
          description = ''
            Priority from 0 to 1000 among VMs that wait for a host: the highest is placed first. If the hosts that are
            left don't have room for all, the VMs with the lowest priority wait. No VM is stopped to make room for
            another.
          '';
        };
        minAvailable = mkOption {
          type = types.nullOr types.ints.unsigned;
          default = null;
          example = 3;
          description = ''
            Number of replicas that keep running while hosts are drained or shut down, or a changed VM is updated; less than
            {option}`replicas`. The next replica is stopped only when this many others run, so a lower number makes both
            faster. With null it is all but one.
          '';
        };
        updatePolicy = mkOption {
          type = types.nullOr (types.enum (import ../lib/update-policies.nix));
          default = null;
          example = "manual";
          description = ''
            Way in which running replicas take a change that needs a restart. "rolling" replaces one after the other, each
            ready before the next, and goes back if one doesn't get ready. "live" does the same, but a guest that uses its
            host's store goes on running where only its system has changed. "onRestart" waits until a replica is started anew
            for another reason, and "manual" until {command}`blixard vm update`. With null it is
            {option}`services.blixard.cluster.updatePolicy`.
          '';
        };
        ready = mkOption {
          type = types.nullOr check;
          default = if fromGuest then guest.blixard.ready or null else null;
          defaultText = literalMD "null, or as the module for guests says if {option}`config` imports it";
          example = "http://192.168.1.21/health";
          description = ''
            Question that the guest answers once it is ready: `tcp://ADDRESS:PORT`, where a connection is enough,
            `http://ADDRESS:PORT/PATH`, where a status from 200 to 399 is the answer, or `exec:COMMAND`, which a shell in the
            guest runs and which ends with 0; for that {option}`config` imports the flake's `nixosModules.guest`. Its host
            asks it. Replica K has the K-th address after this one. Without ADDRESS, as in `tcp://:22`, the host finds it. With
            null a replica counts as running as soon as its hypervisor does.
          '';
        };
        live = mkOption {
          type = types.nullOr check;
          default = null;
          example = "tcp://192.168.1.21:22";
          description = ''
            Question that the guest answers for as long as it lives, written as for {option}`ready`. Once it has answered, and
            then hasn't for 30 seconds, it is restarted. That doesn't happen while all such guests of a host are silent: then
            the network is at fault. With null a guest is restarted only if its hypervisor ends.
          '';
        };
        minHealthySeconds = mkOption {
          type = types.nullOr (types.ints.between 0 65535);
          default = null;
          example = 120;
          description = ''
            Time in seconds for which an updated replica has to run until the next one is replaced. With null it is 30, or 0
            if the VM {option}`notifies` or has a {option}`ready` check other than the guest module's default. With less than the guest takes to boot, an update can interrupt the service.
          '';
        };
        startTimeoutSeconds = mkOption {
          type = types.nullOr (types.ints.between 1 65535);
          default = null;
          example = 3600;
          description = ''
            Time in seconds that the guest may take to become ready before it is killed. A guest that passes its check is
            never killed for it. With null, a guest that {option}`notifies` has 900 seconds for that, and none is killed for
            failing its check. Changing it does not restart the VM. Requires feature level 7.
          '';
        };
        stopTimeoutSeconds = mkOption {
          type = types.nullOr (types.ints.between 1 3600);
          default = null;
          example = 600;
          description = ''
            Time in seconds that the guest may take to shut down before it is killed. With null it is 150. Changing it does
            not restart the VM. Requires feature level 7.
          '';
        };
        stated = mkOption {
          type = types.attrsOf types.bool;
          internal = true;
          readOnly = true;
          default =
            lib.genAttrs [ "runners" "vcpus" "memoryMiB" "hypervisor" "clusterAddresses" ] (
              option: isStated options.${option}
            )
            // lib.mapAttrs (option: _: options.${option}.isDefined) microvmHostOptions;
          description = "Which of the options that config fills in were set by a person.";
        };
        uses = mkOption {
          type = types.attrs;
          internal = true;
          default =
            if fromGuest && config.host != null then
              import ../lib/uses.nix { inherit lib; } config (replica name config 0)
            else
              { };
          description = "The things of its host that the VM uses, as uses.nix lists them.";
        };
        needs = mkOption {
          type = types.listOf types.str;
          internal = true;
          default = lib.unique (
            lib.optionals fromGuest (
              map (interface: "bridge:${interface.bridge}") (
                lib.filter (interface: interface.bridge or null != null) guest.microvm.interfaces
              )
            )
            ++ lib.optionals (fromGuest && config.host == null) (
              map (interface: "link:${interface.macvtap.link}") macvtaps
            )
            ++ map (path: "file:${path}") (lib.attrValues config.credentials)
          );
          description = "The bridges, links and files that a host must have to run the VM.";
        };
        addresses = mkOption {
          type = types.listOf types.str;
          internal = true;
          default = if fromGuest then networksOf config else [ ];
          description = "The networks of the interfaces to which the cluster gives addresses.";
        };
        evaluated = mkOption {
          type = types.raw;
          internal = true;
          readOnly = true;
          default = if fromGuest then evaluate name config else null;
          description = "The evaluated guest.";
        };
      };
    };

in
{
  options.services.blixard = {
    microvm = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = literalExpression "inputs.microvm";
      description = ''
        Source of microvm.nix, which evaluates and builds VMs that have {option}`config`. The flake's module sets it;
        without it such VMs can't be declared.
      '';
    };

    vms = mkOption {
      type = types.nullOr (types.attrsOf (types.submodule vmModule));
      default = null;
      example = literalExpression ''
        {
          web = {
            replicas = 2;
            config = {
              microvm.mem = 512;
              microvm.interfaces = [ { type = "tap"; id = "vm-web"; mac = "02:00:00:00:00:10"; } ];
              services.nginx.enable = true;
            };
          };
        }
      '';
      description = ''
        VMs that the cluster runs, by name. The option is for the whole cluster, so every host that sets it must set
        the same VMs: a host that declares others replaces the VMs of all. Hosts may leave it out if a substituter has
        the runners. A VM that is removed here is stopped and forgotten. With null this host offers no manifest, which
        changes nothing; to remove the last VM, set `{ }`.
      '';
    };
  };
}
