# What the template in hosts/ declares: its networks, and its example VM with the defaults of all VMs.
let
  inherit ((import ../../hosts/defaults.nix { lib.mkDefault = value: value; }).services.blixard)
    networks
    vmDefaults
    ;
  inherit ((import ../../hosts/web.nix).services.blixard.vms) web;
in
{
  inherit networks;
  web = vmDefaults // web // { config = vmDefaults.config // web.config; };
}
