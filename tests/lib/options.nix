# { lib, pkgs } → the text of docs/options.md: every option of services.blixard as the module declares it.
{
  lib,
  pkgs,
}:
let
  inherit (lib)
    concatMapStrings
    filter
    hasInfix
    hasPrefix
    optionAttrSetToDocList
    optionalString
    replaceStrings
    trim
    ;

  inherit
    (lib.evalModules {
      modules = [
        ../../modules
        {
          # Only declarations are read, so that the rest of NixOS needn't be there.
          _module.check = false;
          _module.args = { inherit pkgs; };
        }
      ];
    })
    options
    ;
  # lib lists no options of a type that may also be something else.
  leaseTimes = options.services.blixard.cluster.lease.type.nestedTypes.right.getSubOptions [
    "services"
    "blixard"
    "cluster"
    "lease"
  ];
  listed = lib.sort (a: b: a.name < b.name) (
    filter (option: option.visible && !option.internal) (
      optionAttrSetToDocList options.services.blixard ++ optionAttrSetToDocList leaseTimes
    )
  );

  isOfVms = hasPrefix "services.blixard.vms";
  isOfCluster =
    name: hasPrefix "services.blixard.cluster." name || hasPrefix "services.blixard.nodes" name;
  isOfSettings = hasPrefix "services.blixard.settings";
  isOfHost = name: !(isOfVms name || isOfCluster name || isOfSettings name);

  # Markdown without the roles that the manual of NixOS has for names.
  plain = replaceStrings [ "{option}`" "{command}`" "{file}`" ] [ "`" "`" "`" ];
  code =
    text:
    if hasInfix "\n" (trim text) then
      "\n\n  ```nix\n  ${replaceStrings [ "\n" ] [ "\n  " ] (trim text)}\n  ```"
    else
      " `${trim text}`";
  value = shown: if shown._type == "literalMD" then " ${plain shown.text}" else code shown.text;

  entry = option: ''

    ### `${option.name}`

    ${trim (plain option.description)}

    * Type:${code option.type}
    ${optionalString (option ? default) "* Default:${value option.default}\n"}${
      optionalString (option ? example) "* Example:${value option.example}\n"
    }'';
  section =
    title: text: has:
    "\n## ${title}\n\n${text}\n" + concatMapStrings entry (filter (option: has option.name) listed);
in
''
  # Options of the NixOS module

  This page lists all options of `services.blixard`. It is made from the module by `tests/render`: change the descriptions
  in `modules/`, and not this page.
''
+ section "Host" "Set these options on each host." isOfHost
+ section "VMs" "Declare VMs in one file, and import it on every host that declares them." isOfVms
+
  section "Cluster"
    "These options are part of the manifest, as the VMs are: set them in the same file."
    isOfCluster
+
  section "Agent"
    "These options become the agent's [config.toml](formats.md#configtoml), whose other keys can be set here, too."
    isOfSettings
