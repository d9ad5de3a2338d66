# Keeps the user that site.nix names in sshUser, with the right to use sudo without a password.
{ lib, site, ... }:
let
  user = site.sshUser or "root";
in
lib.mkIf (user != "root") {
  users.users.${user}.isNormalUser = lib.mkDefault true;
  # sudo applies the last rule that matches, and that of the group wheel asks for a password.
  security.sudo.extraRules = lib.mkAfter [
    {
      users = [ user ];
      commands = [
        {
          command = "ALL";
          options = [
            "NOPASSWD"
            "SETENV"
          ];
        }
      ];
    }
  ];
}
