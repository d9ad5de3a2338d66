# The steps in which evaluation.py evaluates a flake, each in a process of its own. They exchange JSON.
{
  # The flake's nixosConfigurations
  hosts,
  # The host whose manifest is evaluated. It is the one whose packages the template's guests use, so no other is needed.
  first,
}:
let
  inherit (builtins) mapAttrs;

  # The option's value would evaluate every guest, to check that it is a path.
  definitionOf = host: builtins.head host.options.services.blixard.manifestFile.definitions;
  isDivided = host: host.config.services.blixard.vms == null && definitionOf host ? divided;
  manifest = definitionOf hosts.${first};

  # JSON would lose the derivations on which a string depends.
  encode =
    value:
    if builtins.isList value then
      map encode value
    else if value ? outPath then
      encode "${value}"
    else if builtins.isAttrs value then
      mapAttrs (_: encode) value
    else if builtins.isString value && builtins.hasContext value then
      {
        # The text keeps its context, from which gc_roots.nix learns what to protect.
        "@text" = value;
        "@context" = builtins.getContext value;
      }
    else
      value;
  decode =
    value:
    if builtins.isList value then
      map decode value
    else if value ? "@text" then
      builtins.appendContext value."@text" value."@context"
    else if builtins.isAttrs value then
      mapAttrs (_: decode) value
    else
      value;
in
{
  # The names of the VMs, or null unless the flake has these hosts and a result of lib.mkManifest.
  names =
    { hostNames }:
    if builtins.all (name: hosts ? ${name}) hostNames && isDivided hosts.${first} then
      builtins.attrNames manifest.divided.parts
    else
      null;

  # The part of a VM if there is one, and what else `deploy --vm` compares with the hosts.
  parts =
    { name }:
    if isDivided hosts.${first} then
      let
        inherit (manifest.divided) clusterSettings parts;
      in
      {
        inherit clusterSettings;
        inherit (manifest) modulesHash;
        names = builtins.attrNames parts;
        parts = if parts ? ${name} then { ${name} = encode parts.${name}; } else { };
      }
    else
      null;

  # The derivation of each host's system, without evaluating the VMs whose parts are in the file.
  systems =
    { hostNames, file }:
    let
      parts = decode (builtins.fromJSON (builtins.readFile (builtins.fetchurl file)));
      assembled = manifest.divided.withParts parts;
      override = { lib, ... }: { services.blixard.manifestFile = lib.mkOverride 0 assembled; };
      withManifest =
        host:
        if isDivided host && (definitionOf host).divided.identity == manifest.divided.identity then
          host.extendModules { modules = [ override ]; }
        else
          host;
      # With the full context, gc_roots.nix would read every derivation in the closure.
      derivationOf =
        host: builtins.unsafeDiscardOutputDependency host.config.system.build.toplevel.drvPath;
    in
    builtins.listToAttrs (
      map (name: {
        inherit name;
        value = derivationOf (withManifest hosts.${name});
      }) hostNames
    );
}
