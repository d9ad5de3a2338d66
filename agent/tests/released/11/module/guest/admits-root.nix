# { lib } → services.openssh → whether that SSH server certainly lets root log in with a key and run a command.
{ lib }:
openssh:
let
  words = text: lib.filter (word: lib.isString word && word != "") (builtins.split "[ \t=]+" text);
  # The lines of extraConfig that apply to every connection, each as a list of words.
  lines = lib.filter (line: line != [ ]) (map words (lib.splitString "\n" openssh.extraConfig));
  isKeyword = keyword: line: lib.toLower (lib.head line) == lib.toLower keyword;
  global = lib.take (lib.lists.findFirstIndex (isKeyword "Match") (lib.length lines) lines) lines;
  valuesOf =
    keyword:
    let
      setting = openssh.settings.${keyword} or null;
    in
    words (if lib.isBool setting then (if setting then "yes" else "no") else toString setting)
    ++ lib.concatMap lib.tail (lib.filter (isKeyword keyword) global);

  matchesRoot =
    pattern:
    builtins.match (lib.replaceStrings [ "\\*" "\\?" ] [ ".*" "." ] (lib.escapeRegex pattern)) "root"
    != null;
  # The host's address is not known here: `root@ADDRESS` may deny it, and may not allow it.
  allows =
    patterns:
    patterns == [ ] || lib.any (pattern: matchesRoot (lib.removeSuffix "@*" pattern)) patterns;
  denies = lib.any (pattern: matchesRoot (lib.head (lib.splitString "@" pattern)));
  isUnsetOr =
    accepted: keyword:
    valuesOf keyword == [ ] || lib.any (value: lib.elem value accepted) (valuesOf keyword);
in
lib.elem openssh.settings.PermitRootLogin [
  "yes"
  "prohibit-password"
  "without-password"
]
&& allows (valuesOf "AllowUsers")
&& allows (valuesOf "AllowGroups")
&& !denies (valuesOf "DenyUsers")
&& !denies (valuesOf "DenyGroups")
&& isUnsetOr [ "yes" ] "PubkeyAuthentication"
&& isUnsetOr [ "any" "publickey" ] "AuthenticationMethods"
&& isUnsetOr [ "none" ] "ForceCommand"
