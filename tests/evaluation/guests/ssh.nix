# Cases for ../guests.nix: the readiness check that needs a login, and the host key.
{ lib, ... }:
let
  inherit (import ./parts.nix) networked volume;
  guestModule = ../../../modules/guest.nix;
  withGuestModule =
    module:
    networked {
      imports = [
        guestModule
        module
      ];
    };
  withoutRoot = withGuestModule { services.openssh.settings.PermitRootLogin = "no"; };
  ssh.services.openssh.enable = true;
  hostKey = "/etc/ssh/ssh_host_ed25519_key";
  newKey = "generates a new SSH host key at every start";
in
{
  "the guest module alone".vm = withGuestModule { };
  "no login as root" = {
    vm = withoutRoot;
    warned = ''PermitRootLogin = lib.mkForce "prohibit-password";'';
  };
  "no login as root, confirmed".vm = withoutRoot // {
    ready = null;
  };
  "another port" = {
    vm = withGuestModule { services.openssh.ports = [ 2222 ]; };
    warned = "the VM has no readiness check, because its SSH server or its firewall";
  };
  "a host key in memory" = {
    vm = withGuestModule ssh // {
      savedFiles = [ "/var/lib/acme" ];
    };
    warned = ''savedFiles = [ "/var/lib/acme" "${hostKey}" ];'';
  };
  "SSH as a default of the user's own module" = {
    vm = withGuestModule { services.openssh.enable = lib.mkDefault true; };
    warned = newKey;
  };
  "a saved host key has no rival that changes" = {
    vm.config = ssh;
    vm.savedFiles = [ hostKey ];
    holds =
      { guest, ... }:
      lib.catAttrs "type" guest.services.openssh.hostKeys == [
        "rsa"
        "ed25519"
      ];
  };
  "a key of its own that clients prefer is in memory" = {
    vm.savedFiles = [ hostKey ];
    vm.config.services.openssh = {
      enable = true;
      hostKeys = [
        {
          type = "ed25519";
          path = hostKey;
        }
        {
          type = "ecdsa";
          bits = 384;
          path = "/etc/ssh/ecdsa";
        }
      ];
    };
    warned = ''savedFiles = [ "${hostKey}" "/etc/ssh/ecdsa" ];'';
  };
  "only the key that clients do not prefer is saved" = {
    vm.config = ssh;
    vm.savedFiles = [ "/etc/ssh/ssh_host_rsa_key" ];
    warned = newKey;
  };
  "a host key that impermanence binds".vm.config = ssh // {
    systemd.services.persist-key.description = "Bind mount or link /persist${hostKey} to ${hostKey}";
  };
  "a host key that tmpfiles links".vm.config = ssh // {
    systemd.tmpfiles.settings.keys.${hostKey}."L+".argument = "/persist/key";
  };
  "a host key on a volume".vm.config = {
    microvm.volumes = [ (volume "state.img") ];
    services.openssh = {
      enable = true;
      hostKeys = lib.singleton {
        type = "ed25519";
        path = "/var/lib/ssh/key";
      };
    };
  };
}
