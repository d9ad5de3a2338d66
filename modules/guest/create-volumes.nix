# Makes a runner create its volumes atomically. It maps a VM and the microvm.nix configuration of its replica to another.
#
# microvm.nix formats an image under its final name, and never formats one that exists. A power cut, a kill or a full disk during
# mkfs would leave an image without a file system, which a host cannot tell from a damaged volume and so never replaces.
{
  lib,
  # microvm.nix's source
  microvmSource,
}:
vm: microvm:
let
  inherit (import (microvmSource + "/lib/volumes.nix") { pkgs = microvm.vmHostPackages; })
    createVolumesScript
    ;
  inherit (import ./shared-storage.nix { inherit lib; }) directoryOf;

  # An image in any other directory may be on another file system, to which a rename is not atomic.
  isLocal = volume: !lib.hasInfix "/" (lib.removePrefix "./" volume.image);
  isShared =
    volume:
    vm.sharedStorage.mountPoint != null && dirOf volume.image == directoryOf microvm.hostName vm;
  created = lib.filter (volume: volume.autoCreate) microvm.volumes;
  local = lib.filter isLocal created;
  shared = lib.filter isShared created;

  # A link leads to where an operator wants the image, so microvm.nix creates it there.
  ifAbsent = volume: commands: ''
    if [ ! -e '${volume.image}' ] && [ ! -L '${volume.image}' ]; then
    ${commands}fi
  '';
  formatAs = unfinished: volume: ''
    rm -f ${lib.escapeShellArg unfinished}
    ${createVolumesScript [ (volume // { image = unfinished; }) ]}
    sync ${lib.escapeShellArg unfinished}
    mv ${lib.escapeShellArg unfinished} '${volume.image}'
    sync ${lib.escapeShellArg (dirOf volume.image)}
  '';

  # The agent does not treat files in .scratch as volumes.
  createLocal = volume: ifAbsent volume "mkdir -p .scratch\n${formatAs ".scratch/new" volume}";

  # By this file, the launcher tells an image that was never finished from a lost one; see agent/host/src/shared_storage/start.rs.
  # Each image gets it before the first is formatted, so that the next start may create them all.
  unfinishedOf = volume: "${dirOf volume.image}/.${baseNameOf volume.image}.unfinished";
  announceShared = volume: ifAbsent volume "touch ${lib.escapeShellArg (unfinishedOf volume)}\n";
  createShared = volume: ifAbsent volume (formatAs (unfinishedOf volume) volume);

  steps = map announceShared shared ++ map createShared shared ++ map createLocal local;
in
microvm
// lib.optionalAttrs (steps != [ ]) { preStart = lib.concatLines ([ microvm.preStart ] ++ steps); }
