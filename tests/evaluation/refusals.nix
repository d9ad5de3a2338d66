# Configurations that the module must reject, each with its expected message. Fails with the cases that are accepted.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  inherit (pkgs.stdenv.hostPlatform) system;
  otherSystem = if system == "x86_64-linux" then "aarch64-linux" else "x86_64-linux";
  runner = name: "/nix/store/${lib.concatStrings (lib.genList (_: "0") 32)}-${name}";
  ready = {
    runners = [ (runner "a") ];
    vcpus = 1;
    memoryMiB = 96;
  };
  authority = lib.concatStrings (lib.genList (_: "0") 32 ++ [ ":" ] ++ lib.genList (_: "0") 64);
  tap = id: mac: {
    microvm.interfaces = [
      {
        type = "tap";
        inherit id mac;
      }
    ];
  };
  guest = vm: { vms.web.config.microvm = vm; };

  # A host that joins with a node key.
  declared = {
    clusterSecretFile = lib.mkForce null;
    nodeKeyFile = "/run/secrets/blixard-node";
    vms = { };
    nodes.alpha.publicKey = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";
    settings.cluster.authority = authority;
  };

  # expected message → the services.blixard configuration that must be rejected
  cases = {
    "only one of web.certificateFile and web.keyFile is set" = {
      web.keyFile = "/run/secrets/key";
    };
    "set exactly one of url and urlFile" = {
      notifications.targets.chat.type = "webhook";
    };
    "only a webhook has a method, headers or a body" = {
      notifications.targets.phone = {
        type = "ntfy";
        url = "https://example.org";
        method = "PUT";
      };
    };
    "write body as an attribute set" = {
      notifications.targets.chat = {
        type = "webhook";
        url = "https://example.org";
        body = "{}";
      };
    };
    "urlFile or tokenFile is in the Nix store" = {
      notifications.heartbeat.urlFile = ./refusals.nix;
    };
    "command must start with the absolute path of a program" = {
      notifications.targets.mail = {
        type = "command";
        command = [ "sendmail" ];
      };
    };
    "web.keyFile is in the Nix store" = {
      web.certificateFile = "/run/secrets/certificate";
      web.keyFile = "/nix/store/key";
    };
    "web.useACMEHost names no certificate" = {
      web.useACMEHost = "alpha.example.org";
    };
    "both repository and repositoryFile are set" = {
      backups.restic = {
        repository = "/srv/restic";
        repositoryFile = "/run/secrets/repository";
        passwordFile = "/run/secrets/restic";
      };
    };
    "backups.restic has no repository" = {
      backups.restic = {
        enable = true;
        passwordFile = "/run/secrets/restic";
      };
    };
    "backups.restic has no password" = {
      backups.restic.repository = "/srv/restic";
    };
    "has prebuilt runners, which scratchVolumes, snapshotBeforeUpdate" = {
      vms.web = ready // {
        snapshotBeforeUpdate = true;
      };
    };
    "volumes.replicas = 2 is set, but the VM has no volumes" = {
      vms.web = ready // {
        volumes.replicas = 2;
      };
    };
    "sharedStorage cannot change where prebuilt runners" = {
      vms.web = ready // {
        sharedStorage.mountPoint = "/mnt/vms";
      };
    };
    "does not know which VMs may use them" = {
      sharedStorage.mountPoints = [ "/mnt/vms" ];
    };
    "whoever may use KVM could read" = {
      settings.vms.group = "kvm";
    };
    "cannot listen on port 443" = {
      web.enable = true;
      web.port = 443;
    };
    "cannot all have the host name \"mail\"" = {
      vms.web = {
        replicas = 2;
        hostName = "mail";
        config = { };
      };
    };
    "\"a key\" is not a valid credential name" = {
      vms.web = {
        credentials."a key" = "/run/secrets/key";
        config = { };
      };
    };
    "has prebuilt runners, to which savedFiles cannot be added" = {
      vms.web = ready // {
        savedFiles = [ "/var/lib/acme" ];
      };
    };
    "credentials.key (/nix/store/key) is in the Nix store" = {
      vms.web = {
        credentials.key = "/nix/store/key";
        config = { };
      };
    };
    "has prebuilt runners, which cannot be given credentials" = {
      vms.web = ready // {
        credentials.key = "/run/secrets/key";
      };
    };
    "is not listed in cluster.servers (beta)" = {
      settings.cluster.servers = lib.mkForce [ "beta@10.0.0.2:7420" ];
    };
    "is first in cluster.servers and bootstraps the cluster" = {
      settings.node.role = "worker";
    };
    "vms would be ignored, because this host uses a prebuilt manifest" = {
      vms = { };
      manifestFile = runner "manifest";
    };
    "the VMs and their pinning are unknown" = {
      runners = "pinned";
      manifestFile = runner "manifest";
    };
    "cluster.lease, nodes would be ignored, because this host declares no VMs" = {
      cluster.lease = "fast";
      nodes = { };
    };
    "lists a host twice" = {
      settings.cluster.servers = [ "alpha@10.0.0.2:7420" ];
    };
    "no cluster secret, join token or node key is set" = {
      clusterSecretFile = lib.mkForce null;
    };
    "more than one join credential is set" = {
      clusterTokenFile = "/run/secrets/blixard-token";
    };
    "(cluster secret, join token, node key), but a host joins with exactly one" = declared // {
      clusterSecretFile = "/run/secrets/blixard";
    };
    "nodeKeyFile and settings.cluster.authority must be set together" = removeAttrs declared [
      "settings"
    ];
    "settings.cluster.authority must be set together" = {
      settings.cluster.authority = authority;
    };
    "declares a key for \"alpha\", so this host can join only with that key" = {
      inherit (declared) nodes;
    };
    "a next cluster secret is set without a current secret" = {
      clusterSecretFile = lib.mkForce null;
      nextClusterSecretFile = "/run/secrets/blixard-next";
      clusterTokenFile = "/run/secrets/blixard-token";
    };
    "clusterSecretFile (${runner "secret"}) is in the Nix store" = {
      clusterSecretFile = lib.mkForce (runner "secret");
    };
    "settings.cluster.secret_file (${runner "secret"}) is in the Nix store" = {
      settings.cluster.secret_file = lib.mkForce (runner "secret");
    };
    "clusterTokenFile (${runner "token"}) is in the Nix store" = {
      clusterSecretFile = lib.mkForce null;
      clusterTokenFile = runner "token";
    };
    "nodeKeyFile (${runner "key"}) is in the Nix store" = declared // {
      nodeKeyFile = runner "key";
    };
    "nextClusterSecretFile (${runner "next"}) is in the Nix store" = {
      nextClusterSecretFile = runner "next";
    };
    "systemd has /dev/watchdog open" = {
      settings.fence.watchdog = "/dev/watchdog";
    };
    "\"Web_1\" is not a DNS label" = {
      vms.Web_1 = ready;
    };
    "is not a DNS label of at most 57" = {
      vms.${lib.concatStrings (lib.genList (_: "a") 58)} = ready;
    };
    "vms.web has neither config nor runners" = {
      vms.web = { };
    };
    "vms.web has both config and runners" = {
      vms.web = ready // {
        config = { };
      };
    };
    "vms.web has 1 runners for 3 replicas" = {
      vms.web = ready // {
        replicas = 3;
      };
    };
    "vms.web has 0 runners" = {
      vms.web = ready // {
        runners = [ ];
      };
    };
    "Set services.blixard.vms.web.vcpus" = {
      vms.web.runners = ready.runners;
    };
    "db-0 and web-0 have the same runner" = {
      vms.web = ready;
      vms.db = ready;
    };
    "the guest is built for ${system}, not for ${otherSystem}" = {
      vms.web = {
        config = { };
        system = otherSystem;
      };
    };
    "${system}, not for riscv64-linux" = {
      vms.web.config.nixpkgs.hostPlatform = "riscv64-linux";
    };
    "Set microvm.vcpu" = {
      vms.web = {
        config = { };
        vcpus = 2;
      };
    };
    "memoryMiB (96) is less than the guest's memory (512)" = {
      vms.web = {
        config.microvm.mem = 512;
        memoryMiB = 96;
      };
    };
    "the hypervisor \"vfkit\" does not run on Linux" = guest { hypervisor = "vfkit"; };
    "each of its 2 replicas would have the address 10.0.0.9/24" = {
      vms.web = {
        replicas = 2;
        config.systemd.network.networks."10-lan" = {
          matchConfig.Type = "ether";
          address = [ "10.0.0.9/24" ];
        };
      };
    };
    "\"br/0\" is not a valid bridge name" = guest {
      interfaces = [
        {
          type = "bridge";
          id = "eth";
          mac = "02:00:00:00:00:10";
          bridge = "br/0";
        }
      ];
    };
    "\"02:00:00:00:00:1g\" is not a MAC address" = {
      vms.web.config = tap "vm-web" "02:00:00:00:00:1g";
    };
    "the VM uses /srv on its host, but is not pinned to a host" = guest {
      shares = [
        {
          tag = "data";
          source = "/srv";
          mountPoint = "/srv";
        }
      ];
    };
    "blixard volume import web /var/x.img --image x.img" = guest {
      volumes = [
        {
          image = "/var/x.img";
          mountPoint = "/x";
          size = 1;
        }
      ];
    };
    "the VM uses /var/x.img on its host" = guest {
      volumes = [
        {
          image = "/var/x.img";
          mountPoint = "/x";
          size = 1;
          autoCreate = false;
        }
      ];
    };
    "the VM uses the PCI device 0000:01:00.0 on its host" = guest {
      devices = [
        {
          bus = "pci";
          path = "0000:01:00.0";
        }
      ];
    };
    "each of its 2 replicas would use the interface eth0" = {
      vms.web = {
        host = "alpha";
        replicas = 2;
        config.microvm.interfaces = [
          {
            type = "macvtap";
            id = "vm-web";
            mac = "02:00:00:00:00:10";
            macvtap = {
              link = "eth0";
              mode = "bridge";
            };
          }
        ];
      };
    };
    "microvm.machineId is \"mail\"" = guest { machineId = "mail"; };
    "the volume \"../x.img\" has \"..\" in its path" = guest {
      volumes = [
        {
          image = "../x.img";
          mountPoint = "/x";
          size = 1;
        }
      ];
    };
    "microvm.user is \"joe\"" = guest { user = "joe"; };
    "db-0 and web-1 have the same MAC address, 02:00:00:00:00:11" = {
      vms.web = {
        config = tap "vm-web" "02:00:00:00:00:10";
        replicas = 2;
      };
      vms.db.config = tap "vm-db" "02:00:00:00:00:11";
    };
    "db-0 and web-0 have the same tap, vm-0" = {
      vms.web.config = tap "vm" "02:00:00:00:00:10";
      vms.db.config = tap "vm" "02:00:00:00:00:11";
    };
    "db-0 and web-1 have the same vsock CID, 11" = {
      vms.web = {
        config.microvm.vsock.cid = 10;
        replicas = 2;
      };
      vms.db.config.microvm.vsock.cid = 11;
    };
  };

  # Values of the wrong type. The module system's message cannot be captured here. `blixard check-manifest` rejects
  # inconsistent values, such as lease durations or a minAvailable above replicas, at build time.
  unfit = {
    "vms.web.failover" = {
      vms.web = ready // {
        failover = "sometimes";
      };
    };
    "vms.web.minAvailable" = {
      vms.web = ready // {
        minAvailable = -1;
      };
    };
    "vms.web.sharedStorage.mountPoint" = {
      vms.web = ready // {
        sharedStorage.mountPoint = "/home/vms";
      };
    };
    "vms.web.priority" = {
      vms.web = ready // {
        priority = 1001;
      };
    };
    "cluster.lease" = {
      vms.web = ready;
      cluster.lease = "slow";
    };
    "cluster.lease without its other times" = {
      vms.web = ready;
      cluster.lease.leaseMs = 5000;
    };
    "settings.fence.watchdog" = {
      settings.fence.watchdog = "watchdog0";
    };
    "settings.fence.allow_virtual_hosts" = {
      settings.fence.allow_virtual_hosts = "yes";
    };
  };

  evaluated = evaluatedOn { };
  evaluatedOn =
    host: blixard:
    import ../lib/alone.nix { inherit lib pkgs; } {
      imports = [ host ];
      # Users write host names like this. The cluster uses lower case.
      networking.hostName = "Alpha";
      systemd.settings.Manager.RuntimeWatchdogSec = "30s";
      services.blixard = lib.mkMerge [
        {
          enable = true;
          inherit microvm;
          clusterSecretFile = "/run/secrets/blixard";
          settings.cluster.servers = [ "alpha@10.0.0.1:7420" ];
          settings.fence.watchdog = lib.mkDefault "none";
        }
        blixard
      ];
    };
  refused =
    blixard:
    lib.concatMapStrings (assertion: assertion.message) (
      lib.filter (assertion: !assertion.assertion) (evaluated blixard).assertions
    );
  fits =
    blixard:
    let
      inherit ((evaluated blixard).services.blixard) rendered;
    in
    (builtins.tryEval (builtins.deepSeq [ rendered.manifest rendered.config ] true)).success;
  wrong = lib.filterAttrs (says: blixard: !lib.hasInfix says (refused blixard)) cases;
  # Valid configurations.
  needless = lib.concatMapStrings refused [
    { }
    declared
    # A realistic runner: the output of a derivation.
    {
      vms.web = ready // {
        runners = [ (pkgs.writeText "runner" "") ];
      };
    }
  ];
  taken = lib.attrNames (lib.filterAttrs (_: fits) unfit);

  # expected warning → the services.blixard configuration that must cause it
  doubtful = {
    "at port 7421 (settings.cluster.servers), but the agent listens on port 7420" = {
      settings.cluster.servers = lib.mkForce [ "alpha@10.0.0.1:7421" ];
    };
    "declares the bridge \"br7\"" = {
      settings.vms.bridge = "br7";
    };
  };
  warned = blixard: lib.concatStrings (evaluated blixard).warnings;
  isWarnedOfZfs =
    boot:
    lib.hasInfix "zfs.zfs_arc_max" (lib.concatStrings (evaluatedOn { inherit boot; } { }).warnings);
  zfs.zfs.enabled = true;
  unsaid = lib.attrNames (
    lib.filterAttrs (says: blixard: !lib.hasInfix says (warned blixard)) doubtful
    // lib.optionalAttrs (warned { } != "") { "none for a valid configuration" = { }; }
  );

  # A guest's own assertions and warnings are reported with its host's.
  withModule = module: {
    vms.web.config = {
      imports = [ module ];
      system.stateVersion = "26.11";
    };
  };
  ofGuest =
    (evaluated (withModule {
      warnings = [ "mind the gap" ];
      assertions = [
        {
          assertion = false;
          message = "it fails";
        }
      ];
    })).services.blixard.vms.web.evaluated.config;
  isNamed = lib.all (lib.hasPrefix "services.blixard.vms.web: ") (
    ofGuest.warnings ++ map (each: each.message) (lib.filter (each: !each.assertion) ofGuest.assertions)
  );
  otherMicrovm = builtins.path {
    path = microvm;
    name = "another-version";
  };
  isMixed = fits (withModule (otherMicrovm + "/nixos-modules/microvm"));
  # This is evaluated, and fails only once its configuration is used.
  withTypo =
    (evaluated (withModule {
      services.ngnix.enable = true;
    })).services.blixard.vms.web.evaluated;
  withFailingImport =
    (evaluated (withModule (_: throw "the guest's own error"))).services.blixard.vms.web.evaluated;
in
assert lib.assertMsg (builtins.tryEval withFailingImport).success
  "A guest's own error is blamed on microvm.nix's version";
assert lib.assertMsg (builtins.tryEval withTypo).success
  "A mistyped option is blamed on microvm.nix's version";
assert lib.assertMsg isNamed "A guest's warnings and assertions do not name its VM";
assert lib.assertMsg (
  isWarnedOfZfs zfs && !isWarnedOfZfs (zfs // { kernelParams = [ "zfs.zfs_arc_max=1" ]; })
) "The module must warn about an unlimited ZFS cache, and not about a limited cache";
assert lib.assertMsg (!isMixed) "A guest with another microvm.nix is accepted";
if wrong == { } && needless == "" && taken == [ ] && unsaid == [ ] && fits { vms.web = ready; } then
  runCommand "refusals" { } "touch $out"
else
  throw (
    lib.optionalString (taken != [ ]) "Invalid values accepted: ${toString taken}\n"
    + lib.optionalString (unsaid != [ ]) "Missing warnings: ${lib.concatStringsSep "; " unsaid}\n"
    + lib.optionalString (needless != "") "Valid configuration rejected: ${needless}\n"
    + lib.optionalString (!fits { vms.web = ready; }) "Valid values rejected\n"
    + lib.concatStrings (
      lib.mapAttrsToList (
        says: blixard: "Expected a rejection with '${says}', got '${refused blixard}'\n"
      ) wrong
    )
  )
