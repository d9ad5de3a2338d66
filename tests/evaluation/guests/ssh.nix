# Cases for ../guests.nix: the readiness check that needs a login, and the host key.
{ lib, ... }:
let
  inherit (import ./parts.nix)
    macvtap
    networked
    tap
    volume
    withoutRootVolume
    ;
  guestModule = ../../../modules/guest/guest.nix;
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
  newKey = "generate a new SSH host key at every start";
  portsOf = guest: guest.networking.firewall.allowedTCPPorts ++ guest.services.openssh.ports;
  isPublic =
    {
      entry,
      guest,
      replica,
      ...
    }:
    entry.ready == "exec:blixard-ready"
    &&
      portsOf guest == [
        22
        22
      ]
    && !replica.binScripts ? blixard-login-port
    && !guest.services.openssh.settings.PasswordAuthentication;
  isPrivate =
    {
      entry,
      guest,
      replica,
      ...
    }:
    entry.ready == "exec:blixard-ready"
    &&
      portsOf guest == [
        7426
        7426
      ]
    && lib.hasInfix "login-port.nft" (toString guest.systemd.services.sshd.serviceConfig.ExecStartPre)
    && replica.binScripts.blixard-login-port == "#: 7426"
    && !guest.services.openssh.settings.PasswordAuthentication
    && !guest.services.openssh.settings.KbdInteractiveAuthentication;
  hasNoServer = { entry, guest, ... }: !(entry ? ready) && !guest.services.openssh.enable;
in
lib.mapAttrs (_: withoutRootVolume) {
  "every guest has a check, on a port that only its host reaches" = {
    vm = networked { };
    holds = isPrivate;
  };
  "so has one with nftables, and with the ports of a server that it does not enable" = {
    vm = networked {
      networking.nftables.enable = true;
      services.openssh.ports = [ 2222 ];
    };
    holds = isPrivate;
  };
  "that server takes no id that another account had" = {
    vm = networked { };
    holds = { guest, ... }: guest.users.users.sshd.uid > 60000 && guest.users.groups.sshd.gid > 60000;
  };
  "the guest module can be turned off" = {
    vm = networked { } // {
      guestModule = false;
    };
    holds =
      facts: hasNoServer facts && !lib.elem "login.pub" (lib.catAttrs "image" facts.replica.volumes);
  };
  "a guest that the host cannot filter gets no server" = {
    vm.config.microvm.interfaces = [
      (tap "vm-lan" // { mac = "02:00:00:00:00:20"; })
      (macvtap "bridge")
    ];
    warned = "could not keep others away";
    holds = hasNoServer;
  };
  "with vsock, its server stays off the network" = {
    vm.config.microvm = {
      interfaces = [ (macvtap "bridge") ];
      vsock.cid = 10;
    };
    holds =
      { guest, ... }:
      guest.services.openssh.enable
      && lib.catAttrs "addr" guest.services.openssh.listenAddresses == [ "127.0.0.1" ];
  };
  "a guest that enables OpenSSH has port 22" = {
    vm = networked ssh // {
      stateless = false;
    };
    holds = isPublic;
  };
  "a guest can allow passwords" = {
    vm =
      networked {
        imports = [ ssh ];
        services.openssh.settings.PasswordAuthentication = lib.mkDefault true;
      }
      // {
        stateless = true;
      };
    holds = { guest, ... }: guest.services.openssh.settings.PasswordAuthentication;
  };
  "so has one that imports the guest module" = {
    vm = withGuestModule { };
    holds = isPublic;
  };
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
    refused = ''savedFiles = [ "/var/lib/acme" "${hostKey}" ];'';
  };
  "SSH as a default of the user's own module" = {
    vm = withGuestModule { services.openssh.enable = lib.mkDefault true; };
    refused = newKey;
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
    refused = ''savedFiles = [ "${hostKey}" "/etc/ssh/ecdsa" ];'';
  };
  "only the key that clients do not prefer is saved" = {
    vm.config = ssh;
    vm.savedFiles = [ "/etc/ssh/ssh_host_rsa_key" ];
    refused = newKey;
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
