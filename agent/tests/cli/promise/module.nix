# { root } → the options of the NixOS module and the outputs of the flake, each with its name and the facts that are true of it.
#
# It needs nothing of nixpkgs: `lib` is a stand-in with the functions that declare options. A module asks for others only in its
# `config`, which is never evaluated here. A type that no option had before may want a line in `types`.
{ root }:
let
  inherit (builtins)
    attrNames
    concatLists
    concatMap
    functionArgs
    isFunction
    listToAttrs
    map
    toJSON
    ;

  genAttrs =
    names: value:
    listToAttrs (
      map (name: {
        inherit name;
        value = value name;
      }) names
    );

  # A type `takes` a list of kinds, each a fact of its own, so that a type may take one more later. `below` has the options of
  # its submodules, and the part of their names that is in front of them.
  type = takes: {
    inherit takes;
    below = [ ];
  };
  within = word: prefix: inner: {
    takes = map (taken: "${word} ${taken}") inner.takes;
    below = map (part: part // { prefix = prefix + part.prefix; }) inner.below;
  };
  either = a: b: {
    takes = a.takes ++ b.takes;
    below = a.below ++ b.below;
  };
  plain = genAttrs [
    "anything"
    "attrs"
    "bool"
    "deferredModule"
    "float"
    "int"
    "lines"
    "nonEmptyStr"
    "number"
    "package"
    "path"
    "pathInStore"
    "pkgs"
    "port"
    "raw"
    "str"
  ] (name: type [ name ]);
  types = plain // {
    inherit either;
    addCheck = checked: _: checked;
    attrsOf = within "attrsOf" ".<name>";
    coercedTo = from: _: either from;
    enum = values: type (map toJSON values);
    ints = {
      between = least: most: type [ "${toJSON least} to ${toJSON most}" ];
      positive = type [ "1 or more" ];
      unsigned = type [ "0 or more" ];
    };
    lazyAttrsOf = within "attrsOf" ".<name>";
    listOf = within "listOf" ".*";
    nonEmptyListOf = within "nonEmptyListOf" ".*";
    nullOr = either (type [ "null" ]);
    numbers.between = least: most: type [ "number from ${toJSON least} to ${toJSON most}" ];
    strMatching = pattern: type [ "str like ${pattern}" ];
    submodule =
      module:
      let
        inner = if isFunction module then module nobody else module;
      in
      {
        takes = [ "submodule" ] ++ (if inner ? freeformType then [ "freeform" ] else [ ]);
        below = [
          {
            prefix = "";
            options = optionsOf inner;
          }
        ];
      };
  };

  # The options of a submodule, with those of its imports.
  optionsOf =
    module:
    let
      loaded = if builtins.isPath module then import module else module;
      inner = if isFunction loaded then loaded nobody else loaded;
    in
    builtins.foldl' (all: other: all // optionsOf other) (inner.options or { }) (inner.imports or [ ]);

  mkOption = declared: declared // { _type = "option"; };
  lib = {
    inherit genAttrs mkOption types;
    inherit (builtins) mapAttrs;
    literalExpression = text: text;
    mkEnableOption =
      _:
      mkOption {
        type = types.bool;
        default = false;
      };
    mkPackageOption =
      _: name: _:
      mkOption {
        type = types.package;
        defaultText = name;
      };
  };
  # The arguments of a module, of which a declaration needs `lib` alone.
  nobody = {
    inherit lib;
    name = "<name>";
    config = throw "a declaration depends on the configuration: give the option a defaultText";
    options = { };
    pkgs.formats.toml = _: { type = types.attrs; };
    pkgs.formats.json = _: { type = types.attrs; };
  };

  offer = name: facts: [ { inherit name facts; } ];

  # The facts of an option, or of a set of them, and of all below it. A default that has a text is computed.
  declared =
    name: value:
    if value._type or null != "option" then
      concatMap (part: declared "${name}.${part}" value.${part}) (attrNames value)
    else if value.internal or false then
      [ ]
    else
      offer name (
        value.type.takes
        ++ (
          if value ? defaultText then
            [ "default computed" ]
          else if value ? default then
            [ "default ${toJSON value.default}" ]
          else
            [ "must be given" ]
        )
      )
      ++ concatMap (part: declared "${name}${part.prefix}" part.options) value.type.below;

  withImports =
    file:
    let
      module = import file nobody;
    in
    [ module ] ++ concatMap withImports (builtins.filter builtins.isPath (module.imports or [ ]));
  modules = concatMap withImports (import (root + "/modules")).imports;
  options = concatMap (
    module: declared "services.blixard" (module.options.services.blixard or { })
  ) modules;

  flake = (import (root + "/flake.nix")).outputs {
    self = { };
    nixpkgs = {
      inherit lib;
      legacyPackages = lib.genAttrs [ "x86_64-linux" "aarch64-linux" ] (_: { });
    };
    microvm = { };
  };
  outputs = name: set: concatMap (output: offer "${name}.${output}" [ "output" ]) (attrNames set);
  functions = concatMap (
    name:
    let
      isFile = builtins.isPath flake.lib.${name};
      arguments = if isFile then { } else functionArgs flake.lib.${name};
    in
    offer "lib.${name}" [ (if isFile then "file" else "function") ]
    ++ concatMap (
      argument:
      offer "lib.${name}.${argument}" (
        [ "argument" ] ++ (if arguments.${argument} then [ ] else [ "must be given" ])
      )
    ) (attrNames arguments)
  ) (attrNames flake.lib);
in
concatLists [
  options
  functions
  (outputs "nixosModules" flake.nixosModules)
  (concatMap (system: outputs "packages.${system}" flake.packages.${system}) (
    attrNames flake.packages
  ))
  (concatMap (system: outputs "apps.${system}" flake.apps.${system}) (attrNames flake.apps))
]
