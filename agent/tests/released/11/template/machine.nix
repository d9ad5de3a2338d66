# Keeps what `nix run .#survey` has found on a host: its network, SSH port, boot loader and stateVersion.
{ name, facts }:
{
  config,
  lib,
  options,
  site,
  ...
}:
let
  links = lib.defaultTo [ ] facts.links;
  hasMain = lib.any (link: link.isMain) links;
  isForVms = link: site.bridge or false && link.isMain;
  bridgeOf = link: lib.defaultTo (if isForVms link then "br0" else null) link.bridge;

  # NixOS's own options for an interface, such as networking.vlans, extend the network of the same name.
  networkOf =
    link:
    let
      bridge = bridgeOf link;
      card = {
        matchConfig = {
          PermanentMACAddress = link.permanentMac;
          Type = "ether";
        };
        linkConfig = {
          MTUBytes = toString link.mtu;
        }
        // lib.optionalAttrs (hasMain && !link.isMain) { RequiredForOnline = lib.mkDefault "no"; };
      };
      own = {
        inherit (link) addresses routes;
        linkConfig = card.linkConfig // {
          MACAddress = link.mac;
        };
      };
    in
    if bridge == null then
      { networks."40-${link.interface}" = card // own; }
    else
      {
        netdevs."40-${bridge}".netdevConfig = {
          Kind = "bridge";
          Name = bridge;
        };
        networks."40-${link.interface}" = card // {
          bridge = [ bridge ];
        };
        networks."40-${bridge}" = own // {
          name = bridge;
        };
      };
  main = lib.findFirst isForVms null links;
  inherit (config.services.blixard) rendered settings;
  ownBridges =
    lib.attrNames config.networking.bridges
    ++ lib.mapAttrsToList (_: netdev: netdev.netdevConfig.Name or null) config.systemd.network.netdevs;
  neededBridges = map (lib.removePrefix "bridge:") (
    lib.filter (lib.hasPrefix "bridge:") rendered.needs
  );
  runsVms = !site.hosts.${name}.witness or false;
  missingBridges = lib.optionals runsVms (lib.subtractLists ownBridges (lib.unique neededBridges));

  inherit (site.hosts.${name}) address;
  inherit (config) networking;
  interfaces = lib.attrValues networking.interfaces;
  # NixOS's own networks for DHCP on every card begin with 99.
  networks = lib.attrValues (
    lib.filterAttrs (key: _: !lib.hasPrefix "99-" key) config.systemd.network.networks
  );
  staticAddresses =
    lib.concatMap (one: lib.catAttrs "address" (one.ipv4.addresses ++ one.ipv6.addresses)) interfaces
    ++ lib.concatMap (
      one: one.address ++ lib.flatten (lib.catAttrs "Address" (one.addresses ++ [ one.networkConfig ]))
    ) networks;
  hasOwnNetwork =
    lib.any (one: lib.hasPrefix "${address}/" "${one}/") staticAddresses
    || lib.any (one: one.useDHCP == true) interfaces
    || lib.any (one: one.DHCP != null || one.networkConfig ? DHCP) networks
    || networking.bonds // networking.vlans != { }
    || networking.wireless.enable
    || networking.wireless.iwd.enable
    # NetworkManager sets this too.
    || options.networking.useDHCP.highestPrio < (lib.mkDefault null).priority;
in
{
  assertions = [
    {
      assertion = builtins.match ".*(ssh|ecdsa)-[^ ]+ +AAAA.*" site.sshKey != null;
      message = "sshKey in site.nix is not a public key. Use the contents of a file such as ~/.ssh/id_ed25519.pub.";
    }
    {
      assertion = facts.links != null || hasOwnNetwork;
      message = "The survey could not record the network of ${name}, and no module configures ${address}. Copy the network settings from its old configuration to a module, and list that in hosts.${name}.modules in site.nix. If the host gets its address in another way, set networking.useDHCP explicitly.";
    }
    {
      assertion =
        facts.bootLoader != null
        || !config.boot.loader.grub.enable
        || config.boot.loader.grub.mirroredBoots != [ ];
      message = "The survey could not record the boot loader of ${name}. Copy boot.loader from its old configuration to a module, and list that in hosts.${name}.modules in site.nix.";
    }
  ];
  warnings =
    lib.optional (runsVms && settings.vms.bridge == null && rendered.bridgedVms != [ ])
      "${name} has no bridge, so the taps of ${toString rendered.bridgedVms} are connected to nothing. Set bridge = true in site.nix, or replace the taps in microvm.interfaces with the VM's option network."
    ++ map (
      bridge:
      "${name} has no bridge ${bridge}, so the VMs that name it cannot run there. Create it in host.nix, or give their interfaces type = \"tap\" without a bridge, and set bridge = true in site.nix."
    ) missingBridges
    ++
      map
        (
          key: "hosts.${name}.${key} in site.nix has no effect. A host has only address, modules and witness."
        )
        (
          lib.attrNames (
            removeAttrs site.hosts.${name} [
              "address"
              "modules"
              "witness"
            ]
          )
        );

  boot.loader = lib.mapAttrsRecursive (_: lib.mkDefault) (lib.defaultTo { } facts.bootLoader);
  system.stateVersion = lib.mkDefault facts.stateVersion;
  services.openssh = {
    enable = true;
    ports = [ facts.sshPort ];
    settings.PasswordAuthentication = lib.mkDefault false;
    settings.KbdInteractiveAuthentication = lib.mkDefault false;
  };

  networking = {
    hostId = lib.mkDefault facts.hostId;
    nameservers = lib.mkDefault facts.nameservers;
  }
  // lib.optionalAttrs (facts.links != null) {
    useNetworkd = true;
    useDHCP = false;
  };
  systemd.network = lib.mkMerge (
    map networkOf links
    # Behind NAT, no link has the host's address.
    ++ lib.optional (links != [ ] && !hasMain) { wait-online.anyInterface = lib.mkDefault true; }
  );
  services.blixard.settings.vms.bridge = lib.mkIf (main != null) (bridgeOf main);
}
