# Exempts VMs' bridged traffic from the host's firewall.
#
# With br_netfilter loaded, frames that only cross a bridge pass the host's prerouting and forward chains, with the bridge as
# their input and output interface. The kernel has no switch that turns this off for a single bridge.
{
  config,
  lib,
  options,
  pkgs,
  ...
}:
let
  inherit (lib) mkOption optionalString types;
  cfg = config.services.blixard;
  inherit (config.networking) firewall;

  bridges = lib.unique cfg.firewall.bridges;
  forEachBridge = rule: lib.concatLines (map rule bridges);
  inherit (firewall) backend;
  inherit (cfg.rendered) needs;
  loadsBrNetfilter =
    lib.elem "br_netfilter" (config.boot.kernelModules ++ config.boot.initrd.kernelModules)
    || config.virtualisation.docker.enable
    || config.services.k3s.enable
    || config.services.rke2.enable;

  # The network service's own table filters these.
  ofPrivateNetworks = optionalString cfg.tunnel.enable ''
    -A blixard-forward -i bx-+ -j ACCEPT
    -A blixard-forward -o bx-+ -j ACCEPT
  '';

  # A published port may lead from any interface to a bridge. The network service's translation decides what passes.
  ofServices = optionalString (cfg.rendered.services != { }) (
    forEachBridge (bridge: ''
      -A blixard-forward -o ${bridge} -m conntrack --ctstate DNAT -j ACCEPT
      -A blixard-forward -i ${bridge} -m conntrack --ctstate DNAT -j ACCEPT'')
  );

  # Docker sets the policy of iptables' FORWARD chain to DROP, whichever backend the NixOS firewall uses. The jump is appended,
  # so that DOCKER-USER and the administrator's rules come first. `-m physdev` is avoided because it loads br_netfilter.
  allowForward = iptables: ''
    ${iptables}-restore --wait --noflush <<'END'
    *filter
    :blixard-forward - [0:0]
    ${
      forEachBridge (bridge: "-A blixard-forward -i ${bridge} -o ${bridge} -j ACCEPT")
    }${ofPrivateNetworks}${ofServices}COMMIT
    END
    ${iptables} --wait -C FORWARD -j blixard-forward 2> /dev/null || ${iptables} --wait -A FORWARD -j blixard-forward
  '';
in
{
  options.services.blixard.firewall = {
    allowBridged = mkOption {
      type = types.bool;
      default = options ? boot && loadsBrNetfilter;
      defaultText = lib.literalMD "whether Docker, k3s, RKE2 or {option}`boot.kernelModules` loads `br_netfilter`";
      description = ''
        Whether to exempt traffic that crosses {option}`services.blixard.firewall.bridges` from this host's reverse-path filter
        and forward filter. The kernel module `br_netfilter` otherwise subjects VMs' traffic to both. Traffic to the host
        itself stays filtered. Traffic that the host routes from these bridges skips the reverse-path filter only.
      '';
    };
    bridges = mkOption {
      type = types.listOf types.str;
      default = [ ];
      example = [ "br-dmz" ];
      description = ''
        Bridges for {option}`services.blixard.firewall.allowBridged`. The module adds
        {option}`services.blixard.settings.vms.bridge`, {option}`services.blixard.bridges` and the bridges that the declared
        VMs name.
      '';
    };
  };

  config = lib.mkMerge [
    {
      services.blixard.firewall.bridges =
        lib.optional (cfg.settings.vms.bridge != null) cfg.settings.vms.bridge
        ++ lib.attrNames cfg.bridges
        ++ map (lib.removePrefix "bridge:") (lib.filter (lib.hasPrefix "bridge:") needs);
    }
    (lib.mkIf (cfg.enable && cfg.firewall.allowBridged && (bridges != [ ] || cfg.tunnel.enable)) {
      # Prerouting cannot tell bridged packets from routed ones, only from those for the host itself.
      networking.firewall = {
        extraReversePathFilterRules = optionalString (backend == "nftables") (
          forEachBridge (bridge: ''iifname "${bridge}" fib daddr type != local accept'')
        );
        extraForwardRules = optionalString (backend == "nftables") (
          forEachBridge (bridge: ''iifname "${bridge}" oifname "${bridge}" accept'')
        );
        extraCommands = lib.mkIf (backend == "iptables" && firewall.checkReversePath != false) (
          forEachBridge (
            bridge:
            "ip46tables -t mangle -I nixos-fw-rpfilter -i ${lib.escapeShellArg bridge} -m addrtype ! --dst-type LOCAL -j RETURN"
          )
        );
      };

      # It runs again at each start of Docker, which rebuilds its rules after a flush of the ruleset.
      systemd.services.blixard-forward = {
        description = "Firewall exemption for the bridged traffic of Blixard VMs";
        wantedBy = [
          "multi-user.target"
          "docker.service"
        ];
        after = [
          "firewall.service"
          "nftables.service"
        ];
        before = [ "docker.service" ];
        path = [ (if backend == "iptables" then firewall.package else pkgs.iptables) ];
        serviceConfig.Type = "oneshot";
        script =
          allowForward "iptables" + optionalString config.networking.enableIPv6 (allowForward "ip6tables");
      };
    })
  ];
}
