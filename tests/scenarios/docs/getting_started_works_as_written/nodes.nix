# The hosts and VMs of the template in hosts/, filled in as docs/tutorials/getting-started.md does it.
{ cluster }:
let
  site = import ./site.nix;
  host = name: _: import ../../../../hosts/host.nix { inherit site name; };
  declared = import ../../../../hosts/vms.nix {
    inherit site;
    blixard.nixosModules.guest = ../../../../modules/guest.nix;
  };
in
cluster {
  hosts = builtins.mapAttrs host site.hosts;
  vms = builtins.mapAttrs (_: vm: removeAttrs vm [ "config" ]) declared.services.blixard.vms;
}
