# Per-VM placement rules and start order. `blixard check-manifest` rejects cycles and contradictions at build time.
{
  config,
  lib,
  options,
  ...
}:
let
  inherit (lib) mkOption types;
  vms =
    description:
    mkOption {
      type = types.listOf types.str;
      default = [ ];
      example = [ "db" ];
      inherit description;
    };
  stated = declared: lib.filterAttrs (name: value: value != declared.${name}.default);
in
{
  options = {
    placement = {
      affinity = vms ''
        VMs that this VM must share a host with. Its instances run only where an instance of each of them is, and follow
        them when they move. The rule does not apply to a VM that is stopped.
      '';
      antiAffinity = vms ''
        VMs that this VM must never share a host with. The rule binds both VMs. Name the VM itself to keep its replicas on
        separate hosts.
      '';
      preferredAffinity = vms "VMs that this VM should share a host with, if there is room.";
      preferredAntiAffinity = vms "VMs that this VM should not share a host with, if there is another.";
      preferredHosts = mkOption {
        type = types.listOf types.str;
        default = [ ];
        example = [ "alpha" ];
        apply = map lib.toLower;
        description = "Hosts that this VM should run on, best first. It runs elsewhere if none of them can run it.";
      };
      preferredLabels = mkOption {
        type = types.attrsOf types.str;
        default = { };
        example.disk = "ssd";
        description = "Labels that this VM's host should have. A host with more of them is better.";
      };
      failback = mkOption {
        type = types.bool;
        default = false;
        description = ''
          Whether a running instance moves once a host that suits its preferences or its spread better has been up for a
          minute, for example after a failover. It migrates live if it can, and restarts otherwise. An instance stays if
          an operator has moved it to its host, or if it has volumes with neither {option}`volumes.replicas` = 2 nor
          {option}`volumes.moveOnDrain`.
        '';
      };
      spread = mkOption {
        type = types.nullOr types.nonEmptyStr;
        default = null;
        example = "rack";
        description = ''
          Host label over whose values the replicas are spread. The standby of replicated volumes gets another value than
          their primary, if possible.
        '';
      };
      everywhere = mkOption {
        type = types.bool;
        default = false;
        description = "Whether each eligible host runs one instance. {option}`replicas` is then the maximum.";
      };
    };

    after = vms ''
      VMs of which one replica must be ready before an instance of this VM starts on a host, for example after a power
      cut. A stopped VM is not waited for.
    '';
    afterTimeoutSeconds = mkOption {
      type = types.ints.between 1 65535;
      default = 300;
      description = "Time in seconds after which an instance starts although a VM in {option}`after` is not ready.";
    };

    placementRules = mkOption {
      type = types.attrs;
      internal = true;
      readOnly = true;
      default =
        stated options.placement config.placement
        // stated options { inherit (config) after afterTimeoutSeconds; };
      description = "The rules that differ from their defaults, as the manifest has them.";
    };
  };
}
