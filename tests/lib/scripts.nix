# The shell scripts that the modules and the template render, by name, for shellcheck. The host and its guests use every
# option that adds to a script.
{
  lib,
  # microvm.nix's source
  microvm,
  # module → the configuration of a NixOS host
  nixos,
}:
let
  share = tag: source: {
    inherit source tag;
    proto = "virtiofs";
    mountPoint = "/mnt/${tag}";
    readOnly = true;
  };
  volume = image: mountPoint: {
    inherit image mountPoint;
    size = 64;
  };
  host = nixos {
    imports = [ ../../hosts/generations.nix ];
    system.stateVersion = "26.05";
    services.blixard = {
      microvm = toString microvm;
      openFirewall = true;
      firewall.allowBridged = true;
      settings.vms.bridge = "br0";
      networks.backend.private.subnet = "10.80.0.0/24";
      backups.restic = {
        repository = "/srv/restic";
        passwordFile = "/run/secrets/restic";
        environmentFile = "/run/secrets/restic.env";
      };
      vms.pinned = {
        host = "alpha";
        config.system.stateVersion = "26.05";
        config.microvm = {
          shares = [ (share "files" "/srv/files") ];
          volumes = [ (volume "/dev/sdb" "/data") ];
          devices = lib.mapAttrsToList (bus: path: { inherit bus path; }) {
            pci = "0000:01:00.0";
            usb = "vendorid=0x0403,productid=0x6001";
          };
        };
      };
      vms.web = {
        network = "backend";
        service.publish = [ { port = 80; } ];
        credentials.token = "/run/secrets/token";
        savedFiles = [ "/etc/key" ];
        scratchVolumes = [ "cache.img" ];
        config = {
          imports = [
            ../../modules/guest/guest.nix
            ../../modules/guest/job.nix
          ];
          system.stateVersion = "26.05";
          systemd.enableStrictShellChecks = true;
          blixard.job.script = "true";
          users.users.alice.isNormalUser = true;
          microvm.shares = [
            (share "store" "/nix/store")
            (share "www" "/srv/www")
          ];
          microvm.volumes = [
            (volume "cache.img" "/cache")
            (volume "var.img" "/var")
          ];
        };
      };
    };
  };
  inherit (host.services.blixard.vms) web;
  runner = import ../../modules/guest/replica.nix { inherit lib; } "web" web 0;

  own = lib.filterAttrs (name: _: lib.hasInfix "blixard" name);
  prefixed = prefix: lib.mapAttrs' (name: lib.nameValuePair "${prefix}${name}");

  # The script of a command `bash -c SCRIPT`, as a list of at most one. It reverses escapeSystemdExecArg.
  inlineScript =
    command:
    let
      text = builtins.unsafeDiscardStringContext (toString command);
      quoted = builtins.match ''[^ ]*sh -c ("([^"\\]|\\.)*").*'' text;
    in
    lib.optional (lib.hasInfix "sh -c " text) (
      lib.replaceStrings [ "%%" "$$" ] [ "%" "$" ] (builtins.fromJSON (lib.head quoted))
    );
  ofService =
    name: service:
    let
      commands = lib.filterAttrs (key: _: lib.hasPrefix "Exec" key) service.serviceConfig;
      inline = lib.concatMap inlineScript (lib.flatten (lib.attrValues commands));
    in
    prefixed "${name}." (
      lib.listToAttrs (lib.imap0 (k: lib.nameValuePair "exec-${toString k}") inline)
      // {
        inherit (service)
          postStart
          postStop
          preStart
          preStop
          reload
          script
          ;
      }
    );
  ofSystem =
    config:
    let
      programs = lib.filter (package: package ? text) config.environment.systemPackages;
    in
    lib.concatMapAttrs ofService (own config.systemd.services)
    // own (lib.listToAttrs (map (program: lib.nameValuePair program.name program.text) programs))
    // prefixed "pre-switch." (own config.system.preSwitchChecks)
    // prefixed "activation." (
      lib.mapAttrs (_: script: script.text or script) (own config.system.activationScripts)
    );

  # No option has this script, only its path.
  jobRecord =
    let
      job = import ../../modules/guest/job.nix {
        inherit lib;
        config = { };
        pkgs.writeShellScript = _: text: "<script>${text}<script>";
      };
      command = toString job.config.systemd.services.blixard-job.serviceConfig.ExecStartPre;
    in
    lib.elemAt (lib.splitString "<script>" command) 1;

  hasCommands =
    text: lib.any (line: line != "" && !lib.hasPrefix "#" line) (lib.splitString "\n" text);
in
lib.filterAttrs (_: hasCommands) (
  prefixed "host/" (ofSystem host)
  // prefixed "host/firewall." { inherit (host.networking.firewall) extraCommands extraStopCommands; }
  // prefixed "guest/" (ofSystem web.evaluated.config // { blixard-job-record = jobRecord; })
  // prefixed "runner/" (own runner.binScripts // { inherit (runner) preStart; })
  // {
    "template/keep-booted-system.script" = host.systemd.services.keep-booted-system.script;
    "template/nix-gc.preStart" = host.systemd.services.nix-gc.preStart;
  }
)
