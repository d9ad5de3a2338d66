# Checks the VMs' firewalls, and renders them for the manifest.
{ config, lib, ... }:
let
  inherit (lib)
    mkOption
    optional
    optionals
    types
    ;
  inherit (import ../lib/ports.nix { inherit lib; }) overlap;
  inherit (import ../lib/private-networks.nix { inherit lib; }) bridgeOf;
  cfg = config.services.blixard;
  eachVm = import ../lib/each-vm.nix cfg;
  inherit (cfg) summaries;

  isDenied = vm: direction: cfg.defaultDeny.${direction} && !vm.firewall.exempt;
  filtersInbound = vm: vm.firewall.allow != null || isDenied vm "inbound";
  hasFirewall = vm: filtersInbound vm || vm.firewall.allowOutbound != null || isDenied vm "outbound";
  inboundRules = vm: lib.defaultTo [ ] vm.firewall.allow;
  namesIn =
    rules:
    lib.unique (
      lib.filter (peer: builtins.match "@(any|hosts|internet)|.*[.:].*" peer == null) (
        lib.concatMap (rule: rule.from or rule.to) rules
      )
    );
  hasStaticAddress =
    vm: lib.any (text: builtins.match "[^/]*|[^:]*/32|.*/128" text != null) vm.firewall.addresses;
  hasAddress = vm: vm.addresses != [ ] || hasStaticAddress vm;
  # The LANs on which the VM's name stands for an address. A prebuilt runner does not show its bridges.
  lansOf =
    vm:
    let
      attached = if vm.stated.runners then [ "default" ] else import ../lib/lans.nix { inherit lib; } vm;
    in
    lib.subtractLists (vm.network ++ map bridgeOf vm.network) (
      lib.unique (vm.addresses ++ optionals (hasStaticAddress vm) attached)
    );
  # The host examines prebuilt runners itself.
  interfacesOf =
    vm:
    if vm.config != null then vm.evaluated.config.microvm.interfaces else vm.image.interfaces or [ ];

  isTap =
    interface:
    lib.elem (interface.type or "tap") [
      "bridge"
      "tap"
    ];

  refusalsOf =
    vm:
    let
      taps = lib.partition isTap (interfacesOf vm);
      hasUnknownAddress = vm.stated.runners || lib.length taps.right > lib.length vm.addresses;
    in
    map (interface: ''
      the host cannot filter the interface "${interface.id}" of type "${interface.type}".
      Use the type "tap" or a private network. To run the VM unfiltered, remove its rules and set firewall.exempt.
    '') taps.wrong
    ++ optional (hasUnknownAddress && vm.firewall.addresses == [ ] && vm.router != true) ''
      the VM's address on the LAN is not known, so it could send from those of other machines.
      Set firewall.addresses to its address, or to the prefixes from which DHCP and IPv6 autoconfiguration choose one.
    '';

  opens =
    published: rule:
    rule.tcp == null && rule.udp == null && rule.icmp == null
    || lib.any (overlap published.guestPort) (lib.defaultTo [ ] rule.${published.protocol});
  warningsOf =
    vm:
    optionals (filtersInbound vm) (
      map (
        published:
        "no rule allows ${published.protocol} port ${toString published.guestPort}, which the VM publishes. Add it to firewall.allow."
      ) (lib.filter (published: !lib.any (opens published) (inboundRules vm)) vm.service.publish)
    );

  # These two take a summary, because they depend on other VMs.
  peerRefusalsOf =
    vm:
    let
      named = lib.partition (name: summaries ? ${name}) vm.firewall.peers;
    in
    map (name: ''
      no VM is named "${name}".
      Use the name of a declared VM, an address, a prefix, "@hosts", "@internet" or "@any".
    '') named.wrong
    ++ map (name: ''
      the address of ${name} is not known.
      Give it a private network or addresses from the cluster, or set vms.${name}.firewall.addresses.
    '') (lib.filter (name: !summaries.${name}.hasAddress) named.right);
  forgeryRefusalsOf =
    vm:
    let
      peersByLan = lib.zipAttrs (
        map (name: lib.genAttrs (summaries.${name}.firewall.lans or [ ]) (_: name)) vm.firewall.peers
      );
      undecided = lib.filterAttrs (lan: _: !cfg.networks.${lan}.statesAntiSpoofing or false) peersByLan;
    in
    lib.mapAttrsToList (lan: names: ''
      the rules name ${lib.concatStringsSep " and " names}, whose addresses on the LAN "${lan}" any VM without a firewall can use.
      Set services.blixard.networks.${lan}.antiSpoofing = true, after setting router on each VM that routes or serves DHCP there. Set it to false if you trust all VMs on that LAN.
    '') undecided;

  withOption = name: map (text: "services.blixard.vms.${name}.firewall: ${text}");
  ofAll =
    textsOf: lib.concatLists (lib.mapAttrsToList (name: vm: withOption name (textsOf vm)) summaries);

  renderRules = lib.mapNullable (
    map (
      rule:
      removeAttrs rule [
        "from"
        "to"
      ]
      // {
        peers = rule.from or rule.to;
      }
    )
  );
  render = vm: {
    inherit (vm.firewall) addresses exempt;
    inbound = renderRules vm.firewall.allow;
    outbound = renderRules vm.firewall.allowOutbound;
  };
  isStated = own: own.inbound != null || own.outbound != null || own.addresses != [ ] || own.exempt;

  partOf = name: vm: {
    summary = {
      firewall = {
        rendered = render vm;
        lans = lansOf vm;
        peers = namesIn (inboundRules vm ++ lib.defaultTo [ ] vm.firewall.allowOutbound);
      };
      hasAddress = hasAddress vm;
    };
    refusals = optionals (hasFirewall vm) (withOption name (refusalsOf vm));
    warnings = optionals (hasFirewall vm) (withOption name (warningsOf vm));
  };

  defaultDeny =
    direction: option:
    mkOption {
      type = types.bool;
      default = false;
      description = ''
        Whether hosts drop the ${direction} connections of VMs without {option}`services.blixard.vms.<name>.firewall.${option}`,
        including VMs from {command}`blixard vm create`. Like {option}`services.blixard.vms`, it is part of the manifest.
      '';
    };
in
{
  options.services.blixard = {
    defaultDeny = {
      inbound = defaultDeny "inbound" "allow";
      outbound = defaultDeny "outbound" "allowOutbound";
    };
    rendered.firewalls = mkOption {
      type = types.attrsOf types.attrs;
      internal = true;
      readOnly = true;
      default =
        if cfg.vms == null then
          cfg.manifestFile.firewalls or { }
        else
          lib.filterAttrs (_: value: value != { }) {
            firewalls = lib.filterAttrs (_: isStated) (lib.mapAttrs (_: vm: vm.firewall.rendered) summaries);
            defaultDeny = lib.filterAttrs (_: lib.id) cfg.defaultDeny;
          };
      description = "The manifest's attributes about firewalls.";
    };
  };

  config.services.blixard.ownParts = eachVm partOf;
  config.assertions = map (message: {
    assertion = false;
    inherit message;
  }) (ofAll peerRefusalsOf ++ ofAll forgeryRefusalsOf);
}
