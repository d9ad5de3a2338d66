# { lib } → { systemd, isFinal } → unit → the units that start before it, also indirectly, as far as the configuration orders
# services and targets. The search does not continue past a unit for which `isFinal` is true.
{ lib }:
{ systemd, isFinal }:
let
  named = suffix: lib.mapAttrs' (name: lib.nameValuePair "${name}.${suffix}");
  units = named "service" systemd.services // named "target" systemd.targets;
  namesWith = condition: lib.attrNames (lib.filterAttrs (_: condition) units);

  # An instance has the settings of its template too.
  definitionsOf =
    name:
    let
      parts = builtins.match "(.*@).+([.][a-z]+)" name;
      names = [ name ] ++ lib.optional (parts != null) (lib.concatStrings parts);
    in
    map (each: units.${each}) (lib.filter (each: units ? ${each}) names);
  # unitConfig includes the options `after`, `wants` and `requires`.
  setting =
    key: name:
    lib.remove "" (
      lib.concatMap (unit: lib.splitString " " (toString unit.unitConfig.${key} or "")) (
        definitionsOf name
      )
    );

  # A target starts after the units that it pulls in, unless they are ordered after it.
  membersOf =
    target:
    lib.filter (member: isFinal member || !lib.elem target (setting "After" member)) (
      setting "Wants" target
      ++ setting "Requires" target
      ++ namesWith (unit: lib.elem target (unit.wantedBy ++ unit.requiredBy))
    );
  directlyBefore =
    name:
    setting "After" name
    ++ namesWith (unit: lib.elem name unit.before)
    ++ lib.optionals (lib.hasSuffix ".target" name) (membersOf name);
in
name:
lib.catAttrs "key" (
  builtins.genericClosure {
    startSet = [ { key = name; } ];
    operator = { key }: lib.optionals (!isFinal key) (map (unit: { key = unit; }) (directlyBefore key));
  }
)
