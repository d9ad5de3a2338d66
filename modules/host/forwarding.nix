# IPv4 forwarding, which private networks and published ports need, and the host's settings that would break them or VMs' firewalls.
#
# The kernel's switch applies to all links. Unless the host would route without Blixard too, a filter limits it to guests.
{
  config,
  lib,
  options,
  pkgs,
  ...
}:
let
  inherit (lib) optional;
  inherit (config.networking) firewall hostName nftables;
  cfg = config.services.blixard;
  forwards = cfg.tunnel.enable || cfg.rendered.services != { };
  # Hosts filter every tap, and user networking.
  hasFilters =
    cfg.rendered.firewalls != { }
    || lib.any (vm: lib.concatLists vm.interfaces != [ ]) (lib.attrValues cfg.summaries);
  users = if cfg.tunnel.enable then "private networks" else "published ports";

  ownKey = "net.ipv4.conf.all.forwarding";
  isOn =
    value:
    lib.elem value [
      true
      1
      "1"
      "true"
      "yes"
      "on"
    ];
  isOff =
    value:
    lib.elem value [
      false
      0
      "0"
    ];
  disablesForwarding = lib.filter (key: isOff (config.boot.kernel.sysctl.${key} or null)) [
    ownKey
    "net.ipv4.conf.default.forwarding"
    "net.ipv4.ip_forward"
  ];

  # The values that other modules give that key.
  otherValues =
    let
      others = lib.filter (
        definition: definition.file != toString ./forwarding.nix && definition.value ? ${ownKey}
      ) options.boot.kernel.sysctl.definitionsWithLocations;
      definitions = map (definition: definition // { value = definition.value.${ownKey}; }) others;
      merged = lib.modules.mergeDefinitions [ ownKey ] lib.types.raw definitions;
    in
    map (definition: definition.value) merged.defsFinal;
  isForwardingKey = key: builtins.match "net.ipv4.(ip_forward|conf[./].*[./]forwarding)" key != null;
  otherKeys = lib.filterAttrs (
    key: _: key != ownKey && isForwardingKey key
  ) config.boot.kernel.sysctl;
  routesByNetworkd =
    let
      settings = [
        config.systemd.network.config.networkConfig
      ]
      ++ map (network: network.networkConfig) (lib.attrValues config.systemd.network.networks);
      routes =
        one:
        isOn (one.IPv4Forwarding or null)
        || lib.elem (one.IPMasquerade or null) [
          "ipv4"
          "both"
        ];
    in
    config.systemd.network.enable && lib.any routes settings;
  # These turn forwarding on while they run. Docker, NAT and Tailscale set the key.
  routingPrograms = [
    "services.k3s"
    "services.rke2"
    "virtualisation.containerd"
    "virtualisation.cri-o"
    "virtualisation.incus"
    "virtualisation.libvirtd"
    "virtualisation.lxc"
    "virtualisation.podman"
    "virtualisation.waydroid"
  ];
  isEnabled = path: lib.attrByPath (lib.splitString "." path ++ [ "enable" ]) false config;
  routesOnPurpose =
    lib.any isOn (otherValues ++ lib.attrValues otherKeys)
    || routesByNetworkd
    || lib.any isEnabled routingPrograms
    # The user's own rules then decide.
    || firewall.enable && firewall.filterForward;

  isFiltered = cfg.enable && forwards && !routesOnPurpose;
  # While this file exists, the network service keeps the table installed. agent/net/src/plan/forwarding.rs explains the rules.
  marker = "/run/blixard-forwarding-filter";
  table = "ip blixard-forwarding";
  removal = "add table ${table}; delete table ${table}";
  filter = lib.concatStringsSep "; " [
    removal
    "add table ${table}"
    "add set ${table} same-link { type iface_index . iface_index; flags dynamic, timeout; timeout 1h; size 65535; }"
    "add chain ${table} forward { type filter hook forward priority filter; }"
    (lib.concatMapStringsSep "; " (rule: "add rule ${table} forward ${rule}") [
      ''iifname "bx-*" accept''
      ''oifname "bx-*" accept''
      "ct status dnat accept"
      "update @same-link { iif . iif }"
      "iif . oif != @same-link drop"
    ])
  ];
  setForwarding = value: "echo ${value} > /proc/sys/net/ipv4/ip_forward";

  # Like a firewall, it is in place before any link is up. Its stop changes nothing, because a rollback to a release without
  # the unit still needs forwarding.
  unit = {
    description = "Filter that limits IPv4 forwarding to Blixard's guests";
    wantedBy = [ "multi-user.target" ];
    wants = [ "network-pre.target" ];
    after = [ "systemd-modules-load.service" ];
    before = [ "network-pre.target" ];
    unitConfig.DefaultDependencies = false;
    path = [ pkgs.nftables ];
    serviceConfig = {
      Type = "oneshot";
      RemainAfterExit = true;
      ExecStart = [
        "${pkgs.coreutils}/bin/touch ${marker}"
        "${pkgs.coreutils}/bin/env nft '${filter}'"
        ''${pkgs.runtimeShell} -c "${setForwarding "1"}"''
      ];
      CapabilityBoundingSet = [ "CAP_NET_ADMIN" ];
      NoNewPrivileges = true;
      RestrictAddressFamilies = [ "AF_NETLINK" ];
    };
  };

  # Removing the sysctl does not turn forwarding off, so it ends with the filter, unless the host now routes on purpose.
  endOfFilter = ''
    if [ -e ${marker} ]; then
      ${lib.optionalString (!routesOnPurpose) (setForwarding "0")}
      rm ${marker}
      ${lib.getExe pkgs.nftables} '${removal}'
    fi
  '';

  refusals =
    optional ((forwards || hasFilters) && nftables.enable && nftables.flushRuleset) ''
      each reload of nftables would remove the rules of ${
        if hasFilters then "the VMs' firewalls and other filters" else users
      } for a moment.
      Set networking.nftables.flushRuleset = false.
    ''
    ++ optional (forwards && firewall.enable && firewall.backend == "firewalld") ''
      firewalld would block ${users}.
      Set networking.firewall.backend to "nftables" or "iptables".
    ''
    ++ map (key: ''
      ${key} is off, which breaks ${users}.
      Remove it from boot.kernel.sysctl.
    '') (lib.optionals forwards disablesForwarding);
in
{
  config = lib.optionalAttrs (options ? boot) {
    assertions = map (text: {
      assertion = false;
      message = "services.blixard on ${hostName}: ${text}";
    }) (lib.optionals cfg.enable refusals);
    # Stronger than the default of NixOS, and weaker than a user's setting.
    boot.kernel.sysctl = lib.mkIf (cfg.enable && forwards) { ${ownKey} = lib.mkOverride 900 true; };

    systemd.services.blixard-forwarding-filter = lib.mkIf isFiltered unit;
    system.activationScripts.blixard-forwarding = lib.mkIf (!isFiltered) endOfFilter;
  };
}
