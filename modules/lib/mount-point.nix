# The type of the mount point of shared storage. The path is part of unit names and of runners' scripts, so it needs no quoting.
# A VM's sandbox hides the excluded directories.
{ lib }:
let
  path = lib.types.strMatching "(/[A-Za-z0-9_][A-Za-z0-9_.-]*)+";
  isVisible = path: builtins.match "/(home|root|run/user|tmp|var/tmp|dev)(/.*)?" path == null;
in
lib.types.addCheck path (path: lib.stringLength path <= 100 && isVisible path)
// {
  description = "absolute path of up to 100 letters, digits and `_.-`, outside /home, /root, /run/user, /tmp, /var/tmp and /dev";
}
