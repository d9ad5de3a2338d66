# Lets the cluster log in to a guest's SSH server, and provides the default readiness check.
#
# Each start of a VM uses a new key. The launcher writes the public key to login.pub in the working directory. The guest
# sees that file as a small disk, because every hypervisor supports disks.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  file = "/run/blixard-login/key";
  inherit (config.networking) firewall;
  inherit (config.services) openssh;
  inherit (config.users.users) root;
  hasRootPassword = lib.any (option: root.${option} != null) [
    "hashedPassword"
    "hashedPasswordFile"
    "initialHashedPassword"
    "initialPassword"
    "password"
  ];
  # The host cannot reach a guest through user networking or a macvtap.
  isOnBridge =
    interface:
    lib.elem interface.type [
      "bridge"
      "tap"
    ];
  isOnPort22 = lib.elem 22 openssh.ports;
  # private-login.nix names another port.
  port = if isOnPort22 then 22 else lib.head openssh.ports;
  # Whether the host can log in, which an `exec:` check requires.
  letsIn =
    openssh.enable
    && (isOnPort22 || config.microvm.binScripts ? blixard-login-port)
    && (!firewall.enable || lib.elem port firewall.allowedTCPPorts)
    && lib.elem file openssh.authorizedKeysFiles
    # Without PAM, sshd refuses an account that has no password.
    && (openssh.settings.UsePAM == true || hasRootPassword)
    && import ./admits-root.nix { inherit lib; } openssh
    && lib.any isOnBridge config.microvm.interfaces;
  check = pkgs.writeShellScriptBin "blixard-ready" ''
    exec ${pkgs.runtimeShell} ${./ready.sh} ${lib.escapeShellArgs config.blixard.ignoredUnits}
  '';
in
{
  # A guest that also imports the public module gets this one once, whatever the path of Blixard's source.
  key = "blixard-login";

  options.blixard = {
    ready = lib.mkOption {
      type = lib.types.nullOr lib.types.str;
      default = if letsIn then "exec:blixard-ready" else null;
      defaultText = lib.literalMD "`\"exec:blixard-ready\"`, if the VM's host can log in as root";
      description = ''
        Default for the VM's `ready` option. {command}`blixard-ready` passes once `default.target` is reached, unless a unit that the
        target depends on has failed, is in a crash loop or has yet to start.
      '';
    };
    ignoredUnits = lib.mkOption {
      type = lib.types.listOf lib.types.str;
      default = [ ];
      example = [
        "smartd.service"
        "acme-*.service"
      ];
      description = "Units whose failure affects neither readiness nor updates: full names, or shell patterns. An update that breaks one of them still succeeds.";
    };
  };

  config = {
    # These restart at every logout.
    blixard.ignoredUnits = [ "*getty@*.service" ];
    environment.systemPackages = [ check ];
    services.openssh = {
      # Any other definition wins, even with lib.mkDefault.
      settings.PasswordAuthentication = lib.mkOverride 1400 false;
      settings.KbdInteractiveAuthentication = lib.mkOverride 1400 false;
      # Only root can read the file, so the key applies only to root.
      authorizedKeysFiles = [ file ];
    };
    microvm = {
      # After the other volumes, so that they keep their drive letters.
      volumes = lib.mkAfter [
        {
          image = "login.pub";
          autoCreate = false;
          readOnly = true;
          mountPoint = null;
          size = 0;
        }
      ];
      # A manually started runner has no key, but the hypervisor requires the disk.
      preStart = "[ -e login.pub ] || printf '%4095s\\n' > login.pub";
    };
    systemd.services.blixard-login = {
      description = "Key with which the cluster logs in";
      wantedBy = [ "multi-user.target" ];
      # Early enough for a socket-activated SSH server.
      unitConfig.DefaultDependencies = false;
      after = [ "local-fs.target" ];
      before = [
        "sshd.service"
        "sshd.socket"
        "sshd-vsock.socket"
      ];
      serviceConfig = {
        Type = "oneshot";
        RemainAfterExit = true;
        RuntimeDirectory = "blixard-login";
        RuntimeDirectoryMode = "0700";
        UMask = "0077";
      };
      # The disk is identified by its size of 8 sectors.
      script = ''
        for size in /sys/block/vd*/size; do
          disk=''${size%/size}
          if [ "$(< "$size")" = 8 ]; then cat "/dev/''${disk##*/}" > ${file}; fi
        done
      '';
    };
  };
}
