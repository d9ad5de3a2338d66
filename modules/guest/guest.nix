# The guest module, as users import it: login.nix, with an SSH server on its usual port.
{ lib, ... }:
{
  # A guest that imports both this file and its public path gets the module once.
  key = toString ../guest.nix;
  _file = ./guest.nix;
  imports = [ ./login.nix ];

  services.openssh.enable = lib.mkDefault true;
}
