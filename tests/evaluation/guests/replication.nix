# Cases for ../guests.nix: replicated and moved volumes, and the relay.
{ lib, pkgs, ... }:
let
  inherit (import ./parts.nix) overlay volume;

  threeHosts.services.blixard = {
    clusterSecretFile = "/run/secrets/blixard";
    settings.cluster.servers = lib.mkAfter [
      "beta@10.0.0.2:7420"
      "gamma@10.0.0.3:7420"
    ];
  };
  qemu = version: pkgs.qemu // { inherit version; };
  replicated = microvm: {
    host = threeHosts;
    vm = {
      volumes.replicas = 2;
      config.microvm = {
        qemu.package = qemu "10.0.2";
        volumes = [ (volume "a.img") ];
      }
      // microvm;
    };
  };
  moved = microvm: {
    vm = {
      volumes.moveOnDrain = true;
      config.microvm = {
        volumes = [ (volume "a.img") ];
      }
      // microvm;
    };
  };
  byDefault = microvm: {
    inherit (changed (replicated microvm) { host.services.blixard.volumes.replicas = 2; }) host;
    vm = removeAttrs (replicated microvm).vm [ "volumes" ];
  };
  changed = lib.recursiveUpdate;
  settings = settings: { services.blixard = { inherit settings; }; };
  # alone.nix does not declare this option, so its definitions would not merge.
  firewall.options.networking.firewall.allowedTCPPorts = lib.mkOption {
    type = lib.types.listOf lib.types.port;
  };
  ports = host: host.networking.firewall.allowedTCPPorts;
in
{
  "default volume options are absent from the manifest and the config" = {
    vm.config.microvm.volumes = [ (volume "a.img") ];
    holds =
      { entry, host, ... }: !(entry ? volumes) && !(host.services.blixard.rendered.config ? relay);
  };
  "replicated volumes" = changed (replicated { }) {
    vm.volumes = {
      syncEveryWrite = true;
      standbyTimeoutSeconds = 60;
    };
    holds =
      { entry, ... }:
      entry.volumes == {
        replicas = 2;
        syncEveryWrite = true;
        standbyTimeoutSeconds = 60;
      };
  };
  "the cluster's default replicates a VM with volumes" = byDefault { } // {
    holds = { entry, ... }: entry.volumes == { replicas = 2; };
  };
  "the cluster's default ignores a VM without volumes" = changed (byDefault { volumes = [ ]; }) {
    vm.stateless = true;
    holds = { entry, ... }: !(entry ? volumes);
  };
  "the cluster's default switches no hypervisor, and lists what that would change" =
    byDefault {
      hypervisor = "cloud-hypervisor";
      hotplugMem = 512;
    }
    // {
      refused = "QEMU refuses hotplugMem";
    };
  "the cluster's default ignores a pinned VM" = changed (byDefault { }) {
    vm.host = "alpha";
    holds = { entry, ... }: !(entry ? volumes);
  };
  "one line switches a guest to QEMU" =
    changed (byDefault { hypervisor = lib.mkForce "firecracker"; })
      {
        vm.hypervisor = "qemu";
        holds = { entry, replica, ... }: entry.volumes.replicas == 2 && replica.hypervisor == "qemu";
      };
  "one copy on purpose is accepted" = changed (byDefault { hypervisor = "firecracker"; }) {
    isX86Only = true;
    vm.volumes.replicas = 1;
  };
  "a replicated store overlay does not prevent failover" = replicated overlay;
  "any hypervisor moves on a drain" = moved { hypervisor = "cloud-hypervisor"; } // {
    holds = { entry, ... }: entry.volumes == { moveOnDrain = true; };
  };
  "replicas under another hypervisor" = replicated { hypervisor = "cloud-hypervisor"; } // {
    refused = "use backups and volumes.moveOnDrain = true";
  };
  "replicas under an old QEMU" = replicated { qemu.package = qemu "9.2.4"; } // {
    refused = "requires QEMU 10.0 or newer, but the VM has QEMU 9.2.4";
  };
  "replicas without a control socket" = replicated { socket = null; } // {
    refused = "has no control socket";
  };
  "replicas without volumes" = changed (replicated { volumes = [ ]; }) {
    vm.stateless = true;
    refused = "the VM has no volumes";
  };
  "replicas of a pinned VM" = changed (replicated { }) {
    vm.host = "alpha";
    refused = "the VM is pinned to alpha";
  };
  "replicas of a qcow2 image" =
    replicated { volumes = [ (volume "a.img" // { imageType = "qcow2"; }) ]; }
    // {
      refused = "requires raw images";
    };
  "a move of a hidden image" = moved { volumes = [ (volume ".a.img") ]; } // {
    refused = ''the volume ".a.img" is hidden'';
  };
  "replicas with one host" = replicated { } // {
    host = { };
    warned = "only alpha is declared";
  };
  "replicas with two hosts" = changed (replicated { }) {
    host = settings { cluster.servers = lib.mkAfter [ "beta@10.0.0.2:7420" ]; };
    warned = "its replicated VMs cannot write (web)";
  };
  "syncEveryWrite without replicas" = changed (moved { }) {
    vm.volumes.syncEveryWrite = true;
    refused = "the VM has none";
  };

  "the relay's settings reach the config and the firewall" = moved { } // {
    host.imports = [ firewall ];
    host.services.blixard = {
      openFirewall = true;
      settings.relay = {
        port = 7500;
        address = "10.1.0.1";
      };
    };
    holds =
      { host, ... }:
      lib.elem 7500 (ports host)
      &&
        host.services.blixard.rendered.config.relay == {
          port = 7500;
          address = "10.1.0.1";
        };
  };
  "a privileged relay port" = moved { } // {
    host = settings { relay.port = 443; };
    refused = "no capability to listen on port 443";
  };
  "the relay on the agent's port" = moved { } // {
    host = settings { relay.port = 7420; };
    refused = "the relay and settings.node.listen both use port 7420";
  };
  "metrics on the port of an unused relay still build, and stay closed" = {
    vm.config = { };
    host.imports = [ firewall ];
    host.services.blixard = {
      openFirewall = true;
      metrics = {
        enable = true;
        port = 7424;
      };
    };
    warned = "the relay and settings.metrics.listen both use port 7424";
    holds = { host, ... }: ports host == [ 7420 ];
  };
}
