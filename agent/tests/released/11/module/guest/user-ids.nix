# Imported by every guest: keeps its allocated user and group ids if it keeps /var/lib/nixos.
#
# Without /etc/passwd, NixOS looks up each account's previous id in that directory. But when it allocates an id for a new account,
# it marks all ids that it skips as used, and every account that follows then loses its own. So new accounts get their ids first.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (import ./persistence.nix { inherit lib; } config)
    allocatedIds
    persists
    usesSysusers
    usesUserborn
    ;

  accountsOf =
    accounts: id:
    map (account: {
      inherit (account) name;
      id = account.${id};
      isSystem = account.isSystemUser or true;
    }) (lib.filter (account: account.enable or true) (lib.attrValues accounts));
  accounts = pkgs.writeText "accounts.json" (
    builtins.toJSON {
      uid = accountsOf config.users.users "uid";
      gid = accountsOf config.users.groups "gid";
    }
  );
in
{
  config =
    lib.mkIf (!usesUserborn && !usesSysusers && allocatedIds != [ ] && persists "/var/lib/nixos")
      {
        system.activationScripts."00-blixard-user-ids" = ''
          [ -e /etc/passwd ] || ${pkgs.perl}/bin/perl ${./reserve-ids.pl} /var/lib/nixos ${accounts}
        '';
      };
}
