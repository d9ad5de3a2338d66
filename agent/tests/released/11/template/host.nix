# Your NixOS configuration for all hosts: users, mounts, and Blixard's backups, notifications and web UI.
{
  blixard,
  config,
  inputs,
  lib,
  pkgs,
  site,
  ...
}:
{
  users.users.${site.sshUser or "root"}.openssh.authorizedKeys.keys = [ site.sshKey ];
}
