# Decides whether a guest configures its own network interfaces, or takes addresses from the cluster.
#
# Tailscale, NetBird, WireGuard and container runtimes add networks for their own devices; those do not count. In doubt a network
# counts, because the cluster's address would override it.
{ lib }:
let
  inherit (lib)
    any
    attrValues
    filterAttrs
    hasPrefix
    ;
  inherit (import ../lib/glob.nix { inherit lib; }) matches patternsOf;

  literalPrefix = pattern: lib.head (builtins.split "[*?[]" pattern);
  # The kernel and udev give a virtio NIC a name with one of these prefixes.
  isNicName =
    pattern:
    let
      literal = literalPrefix pattern;
    in
    any (prefix: hasPrefix prefix literal || literal != pattern && hasPrefix literal prefix) [
      "en"
      "eth"
    ];

  isVirtualName =
    guest: network: pattern:
    !isNicName pattern
    && (
      any (prefix: hasPrefix prefix pattern) [
        "docker"
        "tailscale"
        "tun"
        "veth"
        "wg"
        "zt"
      ]
      || lib.elem (network.linkConfig.Unmanaged or false) [
        true
        "yes"
        "true"
      ]
      || any (netdev: matches pattern (netdev.netdevConfig.Name or "")) (
        attrValues guest.systemd.network.netdevs
      )
    );

  # Whether a [Match] key lets a NIC through. A key that is absent, empty or negated excludes nothing.
  allows =
    network: key: test:
    let
      patterns = patternsOf (network.matchConfig.${key} or [ ]);
    in
    patterns == [ ] || hasPrefix "!" (lib.head patterns) || any test patterns;

  mayMatchNic =
    guest: network:
    network.enable
    && allows network "Name" (pattern: !isVirtualName guest network pattern)
    && allows network "Type" (pattern: matches pattern "ether")
    && allows network "Driver" (pattern: matches pattern "virtio_net")
    && allows network "Kind" (_: false);

  # The guest's networks that may apply to a NIC, without NixOS's DHCP fallback.
  own =
    guest:
    filterAttrs (_: mayMatchNic guest) (
      removeAttrs guest.systemd.network.networks [
        "99-ethernet-default-dhcp"
        "99-wireless-client-dhcp"
      ]
    );
in
{
  inherit own;

  # Networks numbered 99 are fallbacks by convention, and the cluster's address takes precedence over them.
  takesClusterAddresses = guest: lib.all (hasPrefix "99-") (lib.attrNames (own guest));

  # Whether a network matches only names that nothing is known to give to a NIC. udev's rules depend on the guest's disks, and those
  # on its addresses, so only warnings may use this.
  isDoubtful =
    guest: network:
    !allows network "Name" (
      pattern:
      isNicName pattern
      || any (link: matches pattern (link.linkConfig.Name or "")) (attrValues guest.systemd.network.links)
      || lib.hasInfix ''NAME="${literalPrefix pattern}'' guest.services.udev.extraRules
    );
}
