# Returns a PCI address as sysfs names it, or null if the text is not one. lspci omits the domain 0000.
{ lib }:
text:
let
  parts = builtins.match "([0-9a-f]{4,8}:)?([0-9a-f]{2}:[01][0-9a-f][.][0-7])" (lib.toLower text);
in
if parts == null then null else lib.defaultTo "0000:" (lib.head parts) + lib.last parts
