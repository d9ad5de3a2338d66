# The names and addresses that distinguish the replicas of a VM. They are part of runners, so a change restarts VMs.
{ lib }:
let
  inherit (lib)
    concatStrings
    concatStringsSep
    drop
    fixedWidthString
    fromHexString
    genList
    splitString
    stringLength
    substring
    take
    toHexString
    toLower
    ;
in
{
  # Linux allows 15 characters. A longer name is truncated and made unique with a hash.
  interfaceName =
    id: k:
    let
      name = "${id}-${toString k}";
    in
    if stringLength name <= 15 then
      name
    else
      "${substring 0 6 id}-${substring 0 8 (builtins.hashString "sha256" name)}";

  # A locally administered address. Its last byte leaves room for 256 replicas.
  defaultMac =
    name: interface:
    let
      hash = builtins.hashString "sha256" "blixard:${name}:${interface}";
    in
    "02:${concatStringsSep ":" (genList (n: substring (2 * n) 2 hash) 4)}:00";

  # k is added to the last three bytes.
  macAddress =
    mac: k:
    let
      bytes = splitString ":" mac;
      sum = lib.mod (fromHexString (concatStrings (drop 3 bytes)) + k) 16777216;
      hex = fixedWidthString 6 "0" (toLower (toHexString sum));
    in
    concatStringsSep ":" (take 3 bytes ++ genList (n: substring (2 * n) 2 hex) 3);

  machineId = instance: substring 0 32 (builtins.hashString "sha256" "blixard:${instance}");
  asUuid =
    id:
    concatStringsSep "-" [
      (substring 0 8 id)
      (substring 8 4 id)
      (substring 12 4 id)
      (substring 16 4 id)
      (substring 20 12 id)
    ];
}
