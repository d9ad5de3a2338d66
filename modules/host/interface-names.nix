# Refuses a network configuration that refers to a VM's interface by a name that the interface will not have. A firewall rule
# would not apply, and a tap that the host should route would join the bridge.
{ config, lib, ... }:
let
  inherit (lib)
    any
    attrNames
    attrValues
    concatMap
    ;
  inherit (import ../lib/glob.nix { inherit lib; }) matches patternsOf;
  cfg = config.services.blixard;
  networking = config.networking;
  firewall = networking.firewall or { };

  wordsOf = text: lib.filter lib.isString (builtins.split "[^[:alnum:]_.*+-]+" text);
  isName = word: builtins.match "[[:alnum:]].*" word != null;
  # iptables writes its wildcard as "+".
  asPatterns = map (lib.replaceStrings [ "+" ] [ "*" ]);
  inTexts = texts: asPatterns (lib.filter isName (concatMap wordsOf texts));

  # option → the interface patterns in it
  references = {
    "systemd.network.networks" = concatMap (network: patternsOf (network.matchConfig.Name or [ ])) (
      attrValues (config.systemd.network.networks or { })
    );
    "networking.interfaces" = attrNames (networking.interfaces or { });
    "networking.bridges" = concatMap (bridge: bridge.interfaces) (
      attrValues (networking.bridges or { })
    );
    "networking.nat.internalInterfaces" = asPatterns (networking.nat.internalInterfaces or [ ]);
    "networking.firewall" =
      asPatterns (attrNames (firewall.interfaces or { }) ++ firewall.trustedInterfaces or [ ])
      ++ inTexts [
        (firewall.extraCommands or "")
        (firewall.extraInputRules or "")
        (firewall.extraForwardRules or "")
      ];
    "networking.nftables" = inTexts (
      [ (networking.nftables.ruleset or "") ]
      ++ map (table: table.content) (attrValues (networking.nftables.tables or { }))
    );
  };

  refusalsOf =
    interface:
    let
      isLost = pattern: matches pattern interface.declared && !matches pattern interface.actual;
      options = attrNames (lib.filterAttrs (_: any isLost) references);
      option = "services.blixard.vms.${interface.vm}";
    in
    lib.optional
      (
        options != [ ]
        && lib.elem interface.host [
          null
          cfg.settings.node.name
        ]
      )
      ''
        services.blixard on ${networking.hostName}: ${lib.concatStringsSep " and " options} refers to "${interface.declared}", but that interface of the VM ${interface.vm} is named "${interface.actual}" on the host.
        Set ${option}.keepInterfaceNames = true, or refer to the new name. If the reference is to another interface, set it to false. To keep a tap off the bridge, also set ${option}.host and unbridgedInterfaces = [ "${interface.declared}" ].
      '';
in
{
  config.assertions = lib.mkIf cfg.enable (
    map (message: {
      assertion = false;
      inherit message;
    }) (concatMap refusalsOf cfg.rendered.renamedInterfaces)
  );
}
