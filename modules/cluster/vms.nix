# The VM options. A VM is declared with a microvm.nix guest configuration, a disk image or prebuilt runners.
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
  inherit (import ../lib/host-paths.nix { inherit lib; }) isInStore;
  isStated = import ../lib/is-stated.nix { inherit lib; };
  inherit (import ../guest/guests.nix { inherit cfg lib pkgs; }) buildRunners evaluate networksOf;
  imageRunners = import ../image/runner.nix { inherit cfg lib pkgs; };
  privateNetworks = import ../lib/private-networks.nix { inherit lib; };
  imageDevices = import ../image/devices.nix { inherit lib; };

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
      fromImage = config.image != null;
      interfaces = if fromGuest then guest.microvm.interfaces else config.image.interfaces or [ ];
      # The firmware variables take less than 1 MiB.
      imageSizes =
        map (disk: disk.sizeMiB) (imageDevices.disks config.image)
        ++ lib.optional (config.image.firmware == "uefi") 1;
      fromRunner =
        attribute: default:
        if fromImage || config.runners == [ ] then
          default
        else
          (head config.runners).${attribute} or default;
      # A volume that microvm.nix does not create may have no size, but still counts.
      sizeOf = volume: lib.max 1 (if (builtins.tryEval volume.size).success then volume.size else 0);
      macvtaps = lib.filter (interface: interface.type == "macvtap") guest.microvm.interfaces;
      # A directory in the store arrives with the runner, so the host needs only to serve such shares.
      directoryNeed =
        share: "directory:${if isInStore share.source then builtins.storeDir else share.source}";
    in
    {
      imports = [
        ./vm-checks.nix
        (import ./vm-defaults.nix { inherit cfg; })
        ./vm-devices.nix
        ./vm-firewall.nix
        ./vm-guest.nix
        ./vm-image.nix
        ./vm-migration.nix
        ./vm-placement.nix
        ./vm-service.nix
        ./vm-shared-storage.nix
        (import ./vm-volumes.nix { inherit cfg; })
        { options = import ./vm-settings.nix { inherit lib; }; }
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
            Configuration of the VM as a microvm.nix guest: a NixOS configuration with the `microvm` options. All
            replicas are built from it. Replica K of the VM `web` has its own machine ID and the host name `web-K`,
            unless {option}`hostName` is set. K is added to the MAC address of each interface and to the vsock CID, and
            appended to the name of each tap. For settings that must differ between replicas, such as static addresses,
            use systemd-networkd's `matchConfig.Host` in the guest.
          '';
        };
        pkgs = mkOption {
          type = types.nullOr types.pkgs;
          default = pkgs;
          defaultText = literalExpression "pkgs";
          example = literalExpression "inputs.nixpkgs.legacyPackages.aarch64-linux";
          description = ''
            Package set that {option}`config` is built with. In a cluster with hosts of several architectures, it
            determines the VM's architecture. If null, the guest imports the host's nixpkgs itself, so that its own
            `nixpkgs.config` and `nixpkgs.hostPlatform` apply. That makes its evaluation slower.
          '';
        };
        specialArgs = mkOption {
          type = types.lazyAttrsOf types.raw;
          default = { };
          example = literalExpression "{ inherit inputs; }";
          description = "Extra arguments for the modules in {option}`config`. They can also be used in `imports`.";
        };
        runners = mkOption {
          type = types.listOf types.pathInStore;
          default =
            if fromGuest then
              buildRunners name config
            else if fromImage then
              imageRunners.buildRunners name config
            else
              [ ];
          defaultText = literalMD "one for each replica, built from {option}`config` or {option}`image`";
          description = ''
            Prebuilt microvm.nix runners, one per replica, as an alternative to {option}`config`. Each runner needs
            unique tap names, MAC addresses and vsock CID. A VM does not start if another VM uses its tap.
          '';
        };
        replicas = mkOption {
          type = types.ints.positive;
          default = if fromGuest || fromImage then 1 else lib.max 1 (length config.runners);
          defaultText = literalMD "1, or the number of {option}`runners`";
          description = ''
            Number of instances of this VM in the cluster. Replicas are spread across hosts where possible. An instance
            that fits on no host waits, and {command}`blixard explain` shows why.
          '';
        };
        hostName = mkOption {
          type = types.nullOr (types.strMatching "[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?");
          default = null;
          example = "mail";
          description = ''
            Host name of a VM with a single replica. If null, the instance name is used, such as `mail-0`. Guest
            networks that use `matchConfig.Host` must match this name.
          '';
        };
        hypervisor = mkOption {
          type = types.enum hypervisors;
          default = if fromGuest then guest.microvm.hypervisor else fromRunner "hypervisor" "qemu";
          defaultText = literalMD "the hypervisor of the guest or of the runner";
          description = ''
            Hypervisor that the runners use. With {option}`config`, it overrides the guest's `microvm.hypervisor`. The VM is placed only on hosts that offer it. It also sets the default of
            {option}`memoryOverheadMiB`.
          '';
        };
        system = mkOption {
          type = types.str;
          default = config.guestSystem;
          defaultText = literalMD "the system of the VM's packages";
          description = ''
            System that the runners are built for. The VM is placed only on hosts of this system. Set it when using
            {option}`runners`. With {option}`config`, set {option}`pkgs` instead.
          '';
        };
        vcpus = mkOption {
          type = types.ints.positive;
          default =
            if fromGuest then
              guest.microvm.vcpu
            else if fromImage then
              1
            else
              throw "services.blixard.vms.${name}: set vcpus, which cannot be read from prebuilt runners.";
          defaultText = literalMD "`config.microvm.vcpu`, or 1 with {option}`image`";
          description = ''
            Number of vCPUs of each replica. It is read from {option}`config`, and must be set when using
            {option}`runners`. Each vCPU counts against the host's CPU capacity. The VM's CPU time is limited to this
            number, so too low a value slows it down.
          '';
        };
        cpuModel = mkOption {
          inherit (import ../lib/cpu-models.nix { inherit lib; }) type;
          default = cfg.cpuModel;
          defaultText = literalMD "{option}`services.blixard.cpuModel`";
          example = "x86-64-v2";
          description = "CPU model of this QEMU guest. If null, it sees its host's CPU. A change restarts the VM.";
        };
        memoryMiB = mkOption {
          type = types.ints.positive;
          default =
            if fromGuest then
              guest.microvm.mem + guest.microvm.hotplugMem
            else
              throw "services.blixard.vms.${name}: set memoryMiB, which cannot be read from ${
                if fromImage then "an image" else "prebuilt runners"
              }.";
          defaultText = literalExpression "config.microvm.mem + config.microvm.hotplugMem";
          description = ''
            Guest memory in MiB. It is read from {option}`config`, and must be set with {option}`image` or {option}`runners`. The VM
            is limited to this amount plus {option}`memoryOverheadMiB`. If the value is too low, the kernel's OOM killer
            kills the VM.
          '';
        };
        memoryOverheadMiB = mkOption {
          type = types.nullOr types.ints.unsigned;
          default = null;
          description = ''
            Memory in MiB that the hypervisor needs in addition to guest memory and its page tables. If null, the agent
            uses its default for the hypervisor. If the value is too low, the kernel's OOM killer kills the VM under
            load.
          '';
        };
        hotplugMiB = mkOption {
          type = types.nullOr types.ints.unsigned;
          default = null;
          description = ''
            Memory in MiB that can be hotplugged into the running guest, in addition to {option}`memoryMiB`. The host
            reserves it for the VM. For a VM with {option}`config`, {option}`memoryMiB` already includes that memory.
          '';
        };
        diskMiB = mkOption {
          type = types.ints.unsigned;
          default = lib.foldl' builtins.add 0 (
            lib.optionals (config.sharedStorage.mountPoint == null) (
              if fromImage then imageSizes else map sizeOf config.ownVolumes
            )
          );
          defaultText = literalMD "the sizes of the root volume and of the `config.microvm.volumes` in the VM's own directory, without {option}`scratchVolumes`, or of the disks of {option}`image`";
          description = ''
            Disk space in MiB that a replica's volumes use on its host. If greater than 0, the VM stays on the host that
            has its volumes, unless {option}`volumes` replicates or moves them. If 0, the VM can start on other hosts
            without its data. The build fails for {option}`runners` that create an image, until this option is set.
          '';
        };
        kvm = mkOption {
          type = types.bool;
          default = if fromGuest then guest.microvm.cpu == null || config.hypervisor != "qemu" else true;
          defaultText = literalMD "true, unless `config.microvm.cpu` makes QEMU emulate a CPU";
          description = ''
            Whether the VM requires {file}`/dev/kvm`. If true, it is placed only on hosts with KVM. If false, a VM that
            does need KVM fails on hosts without it.
          '';
        };
        requires = mkOption {
          type = types.attrsOf types.str;
          default = { };
          example = {
            zone = "a";
          };
          description = ''
            Labels that a host must have to run this VM ({option}`services.blixard.settings.node.labels`). The VM waits
            until a host has all of them.
          '';
        };
        host = mkOption {
          type = types.nullOr types.str;
          default = null;
          example = "alpha";
          description = ''
            Host that the VM is pinned to ({option}`services.blixard.settings.node.name`). A pinned VM can use that
            host's directories, disks, interfaces and devices: writable shares, volumes whose image is a path such as
            {file}`/dev/zvol/tank/web`, macvtaps in `passthru` mode, and `microvm.devices`. The VM never migrates or
            fails over, so it is down while the host is drained or lost.
          '';
        };
        credentials = mkOption {
          # A Nix path would be copied to the world-readable store.
          type = types.attrsOf (types.strMatching "/[^[:space:]]+");
          default = { };
          example = {
            db-password = "/run/secrets/db-password";
          };
          description = ''
            Secrets for the guest. Each is a file on the host that the user `blixard-vm` can read. A guest service loads
            a secret with `serviceConfig.LoadCredential = "db-password";`. It is also in {file}`/run/credstore` before
            activation, for sops-nix and agenix. With {option}`image`, cloud-init puts it there. The VM runs only on hosts that have the files. A changed file takes effect
            when the VM next starts.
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
            Guest files and directories, such as host keys and certificates, that are restored wherever the VM next
            starts, before activation and without a volume. Each replica has its own copy. They are saved every minute
            and when the guest stops, and are limited to 28 KiB in total after compression. The cluster's servers store
            them, readable by root, and {command}`blixard cluster backup` encrypts them with the cluster secret. They outlive the
            VM, and a VM of the same name gets them back, until {command}`blixard volume delete-saved-files` deletes them.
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
            Restart policy for a VM that exits on its own. "always" restarts it, "on-failure" restarts it only after a
            failure such as a kernel panic, and "never" leaves it stopped. A guest reboot counts as a successful exit,
            so the VM comes back only with "always". A guest from an {option}`image` reboots without an exit.
          '';
        };
        notifies = mkOption {
          type = types.bool;
          # cloud-hypervisor passes the socket's address to the guest by SMBIOS, which it has only on x86_64.
          default = fromRunner "supportsNotifySocket" false && config.system == "x86_64-linux";
          defaultText = literalMD "the runner's `supportsNotifySocket` on x86_64, otherwise false";
          description = ''
            Whether the runner notifies systemd when the guest has booted. If this is true and the runner sends no
            notification, the VM is killed after {option}`startTimeoutSeconds`, unless it passes its health check.
          '';
        };
        failover = mkOption {
          type = types.enum [
            "automatic"
            "manual"
          ];
          default = "automatic";
          description = ''
            Failover policy for when the VM's host is partitioned or lost. With "automatic", a host that loses its lease
            suspends or kills the VM, and another host then starts it. A loss of quorum therefore interrupts the VM too.
            With "manual", the VM keeps running where it is, and starts on another host only after
            {command}`blixard node confirm-dead`. Failover is always manual on shared storage without
            {option}`sharedStorage.fencing`, and in clusters with fewer than three servers. A VM with {option}`host`, or
            with {option}`diskMiB` and unreplicated volumes, waits for its host even after that confirmation. A change
            takes effect at the next {command}`blixard vm restart`.
          '';
        };
        priority = mkOption {
          type = types.ints.between 0 1000;
          default = 500;
          description = ''
            Scheduling priority, from 0 to 1000. Among waiting VMs, the highest priority is placed first. If the
            remaining hosts lack capacity for all VMs, those with the lowest priority wait. Running VMs are stopped
            for others only with {option}`services.blixard.scheduling.preemption`. `blixard cluster shutdown` stops VMs
            with a lower priority first.
          '';
        };
        ready = mkOption {
          type = types.nullOr check;
          default = if fromGuest then guest.blixard.ready or null else null;
          defaultText = literalMD "the default check of the {option}`guestModule` if the host can log in to the guest, otherwise null";
          example = "http://192.168.1.21/health";
          description = ''
            Readiness check, run by the VM's host. `tcp://ADDRESS:PORT` passes if a connection succeeds.
            `http://ADDRESS:PORT/PATH` passes on a status from 200 to 399. `exec:COMMAND` runs in a shell in the guest
            and passes on exit status 0; it requires the {option}`guestModule`. With
            {option}`image`, it runs through qemu-guest-agent, and `exec:true` passes as soon as that responds. For
            replica K, K is added to the address. If ADDRESS is omitted, as in `tcp://:22`, the host discovers it. If
            null, a replica counts as running as soon as its hypervisor is running or, with {option}`notifies`, the
            guest has booted.
          '';
        };
        live = mkOption {
          type = types.nullOr check;
          default = null;
          example = "tcp://192.168.1.21:22";
          description = ''
            Liveness check, in the same format as {option}`ready`. After the check has passed once, the VM is killed if
            it fails for 30 seconds, or as {option}`checks.live.failureThreshold` says. Its {option}`restart` policy
            then applies. No VM is killed while a host has several such guests and all of their checks fail, because
            that indicates a network fault. If null, a guest that hangs is not restarted.
          '';
        };
        minHealthySeconds = mkOption {
          type = types.nullOr (types.ints.between 0 65535);
          default = null;
          example = 120;
          description = ''
            Time in seconds that a replica must run before it counts towards {option}`minAvailable`. If null, it is 30, or
            0 if the VM sets {option}`notifies` or has a {option}`ready` check other than the guest module's default or an image's `exec:true`. If
            it is shorter than the guest's boot time, an update or a drain can interrupt the service.
          '';
        };
        stated = mkOption {
          type = types.attrsOf types.bool;
          internal = true;
          readOnly = true;
          default =
            lib.genAttrs [
              "runners"
              "vcpus"
              "cpuModel"
              "memoryMiB"
              "diskMiB"
              "hypervisor"
              "clusterAddresses"
              "failover"
              "notifies"
              "ready"
            ] (option: isStated options.${option})
            // lib.mapAttrs (option: _: options.${option}.isDefined) microvmHostOptions;
          description = "Which of the options that config fills in were set by the user.";
        };
        uses = mkOption {
          type = types.attrs;
          internal = true;
          default =
            if fromGuest && config.host != null then
              import ../lib/uses.nix { inherit lib; } config (replica name config 0)
            else
              { };
          description = "The host resources that the VM uses, as uses.nix lists them.";
        };
        needs = mkOption {
          type = types.listOf types.str;
          internal = true;
          default = lib.unique (
            map (interface: "bridge:${interface.bridge}") (
              lib.filter (
                interface: interface.bridge or null != null && privateNetworks.networkOf config interface == null
              ) interfaces
            )
            ++ map (network: "network:${network}") config.network
            ++ lib.optionals (fromGuest && config.host == null) (
              map (interface: "link:${interface.macvtap.link}") macvtaps
            )
            ++ map (path: "file:${path}") (
              lib.attrValues config.credentials ++ lib.remove null [ (config.image.cloudInitFile or null) ]
            )
            ++ map directoryNeed config.directoryShares
            ++ config.storageNeeds
            ++ map (selector: "usb:${selector}") (imageDevices.usbSelectors config.image)
          );
          description = "The bridges, networks, links, files, directories, mounts and devices that a host must have to run the VM.";
        };
        guestSystem = mkOption {
          type = types.str;
          internal = true;
          readOnly = true;
          default =
            (lib.defaultTo (if fromGuest then config.evaluated.pkgs else pkgs) config.pkgs)
            .stdenv.hostPlatform.system;
          description = "The system of the guest's packages.";
        };
        addresses = mkOption {
          type = types.listOf types.str;
          internal = true;
          default =
            if fromGuest then
              networksOf config
            else if fromImage then
              imageRunners.networksOf name config
            else
              [ ];
          description = "The networks of the interfaces to which the cluster assigns addresses.";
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
        Source of microvm.nix, used to evaluate and build VMs that are declared with {option}`config`. The flake's
        module sets it. Such VMs cannot be declared without it.
      '';
    };

    vmDefaults = mkOption {
      type = types.submodule {
        freeformType = types.attrsOf types.anything;
        options.config = mkOption {
          type = types.deferredModule;
          default = { };
          description = ''
            Module that every NixOS guest imports. Its lists add to those of the guest. Use `lib.mkDefault` for a value that a
            guest may override.
          '';
        };
        # The type `anything` would evaluate every package.
        options.pkgs = mkOption {
          type = types.nullOr types.pkgs;
          default = pkgs;
          defaultText = literalExpression "pkgs";
          description = "Package set that the VMs are built with.";
        };
        options.specialArgs = mkOption {
          type = types.lazyAttrsOf types.raw;
          default = { };
          description = "Extra arguments for the modules of every NixOS guest.";
        };
      };
      default = { };
      example = literalExpression ''
        {
          network = "backend";
          rootMiB = 8192;
          config.system.stateVersion = lib.mkDefault "26.11";
        }
      '';
      description = "Defaults for the options of all {option}`services.blixard.vms`. A VM's own value replaces the default.";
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
        VMs that the cluster runs, by name. The option is cluster-wide, so every host that sets it must declare the same
        VMs: a host that declares different VMs replaces them for the whole cluster. A host may omit it if a substituter
        has the runners. A VM that is removed here is stopped and removed from the cluster; its volumes are kept on
        their host, and its saved files in the cluster. If null, this host submits no manifest and the cluster is
        unchanged. To remove the last VM, set `{ }`.
      '';
    };
  };
}
