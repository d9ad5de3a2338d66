# Warns when a guest's SSH settings or interfaces remove the readiness check of the guest module.
{ lib }:
vm:
let
  inherit (vm.evaluated) config options;
  inherit (config.services) openssh;
  isStated = import ../lib/is-stated.nix { inherit lib; };

  isOnBridge =
    interface:
    lib.elem interface.type [
      "bridge"
      "tap"
    ];
  isLost =
    config.blixard ? ready
    && vm.ready == null
    && !vm.stated.ready
    && !isStated options.blixard.ready
    && lib.any isOnBridge config.microvm.interfaces;

  # See guest/private-login.nix.
  mentionsOpenssh = options.services.openssh.enable.highestPrio <= (lib.mkDefault null).priority;
  inherit (openssh.settings) PermitRootLogin;
  forbidsRoot = lib.elem PermitRootLogin [
    "no"
    "forced-commands-only"
  ];
  advice =
    if !mentionsOpenssh && !vm.hasPrivateLogin then
      {
        cause = "its host could not keep others away from an SSH server";
        fix = "To let anyone with a key log in on port 22, set services.openssh.enable = true; in the guest.";
      }
    else if !openssh.enable then
      {
        cause = "its SSH server is disabled";
        fix = "In the guest, remove services.openssh.enable = false;";
      }
    else if forbidsRoot then
      {
        cause = ''PermitRootLogin = "${PermitRootLogin}" keeps its host from logging in'';
        fix = ''In the guest, set services.openssh.settings.PermitRootLogin = lib.mkForce "prohibit-password";'';
      }
    else
      {
        cause = "its SSH server or its firewall may keep its host from logging in as root";
        fix = ''Allow that login with a key. If the guest already does, set the VM's option ready = "exec:blixard-ready";'';
      };
in
lib.optional isLost ''
  the VM has no readiness check, because ${advice.cause}. A broken update then counts as a success.
  ${advice.fix}
  Alternatively, set the VM's option ready to another check, such as "tcp://:80", or to null to confirm.
''
