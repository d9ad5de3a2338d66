# The shell-style patterns of interface names in systemd.network(5).
{ lib }:
let
  toRegex = lib.replaceStrings [ "[!" "." "*" "?" ] [ "[^" "[.]" ".*" "." ];
  # Anything else could be an invalid regular expression, which Nix cannot recover from.
  isSupported =
    pattern: builtins.match "([[:alnum:]_.*?-]|[[]!?([[:alnum:]]|0-9|a-z)+])+" pattern != null;
in
{
  # The patterns of a [Match] key, which NixOS takes as a string or as a list.
  patternsOf =
    value: lib.filter (word: word != "") (lib.splitString " " (toString (lib.toList value)));

  matches =
    pattern: name:
    if isSupported pattern then builtins.match (toRegex pattern) name != null else pattern == name;
}
