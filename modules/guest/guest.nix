# The guest module, as users import it: login.nix, with an SSH server on its usual port.
{ lib, ... }:
{
  imports = [ ./login.nix ];

  services.openssh.enable = lib.mkDefault true;
}
