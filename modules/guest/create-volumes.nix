# Makes a runner create its volumes atomically. It maps the microvm.nix configuration of a replica to another.
#
# microvm.nix formats an image under its final name, and never formats one that exists. A power cut, a kill or a full disk during
# mkfs would leave an image without a file system, which a host cannot tell from a damaged volume and so never replaces.
{
  lib,
  # microvm.nix's source
  microvmSource,
}:
microvm:
let
  inherit (import (microvmSource + "/lib/volumes.nix") { pkgs = microvm.vmHostPackages; })
    createVolumesScript
    ;

  # The agent does not treat files in .scratch as volumes.
  unfinished = ".scratch/new";
  # An image in another directory may be on another file system, to which a rename is not atomic.
  isInOwnDirectory = volume: !lib.hasInfix "/" (lib.removePrefix "./" volume.image);

  # A link leads to where an operator wants the image, so microvm.nix creates it there.
  create = volume: ''
    if [ ! -e '${volume.image}' ] && [ ! -L '${volume.image}' ]; then
    mkdir -p .scratch
    rm -f ${unfinished}
    ${createVolumesScript [ (volume // { image = unfinished; }) ]}
    sync ${unfinished}
    mv ${unfinished} '${volume.image}'
    sync .
    fi
  '';
  created = lib.filter (volume: volume.autoCreate && isInOwnDirectory volume) microvm.volumes;
in
microvm
// lib.optionalAttrs (created != [ ]) {
  preStart = lib.concatLines ([ microvm.preStart ] ++ map create created);
}
