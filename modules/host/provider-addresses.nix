# The floating addresses that a provider routes to their holder, and the units that ask it to.
#
# The network service starts a unit while this host holds its address; see agent/net/src/apply/provider_routes.rs.
{
  config,
  lib,
  options,
  ...
}:
let
  inherit (lib) mkOption types;
  cfg = config.services.blixard;

  route.options = {
    program = mkOption {
      type = types.path;
      example = lib.literalExpression ''pkgs.writeShellScript "route" "…"'';
      description = ''
        Program that makes the provider route `$BLIXARD_ADDRESS` to this host. It must exit with 0 only once that is done, or
        was already. It runs without privileges: at once when the host gets the address, after a failure with a backoff from 2 s
        to 2 minutes, and after a success with one from 10 s to 5 minutes.
      '';
    };
    credentials = mkOption {
      type = types.attrsOf (
        types.strMatching "/[[:alnum:]/._@+-]+"
        // {
          description = "absolute path without special characters, as a string";
        }
      );
      default = { };
      example.token = "/var/lib/secrets/provider-token";
      description = "Files of the host that the program finds in `$CREDENTIALS_DIRECTORY`, by name. A host that lacks one does not get the address.";
    };
    timeoutSeconds = mkOption {
      type = types.ints.between 1 600;
      default = 60;
      description = "Time after which the program is killed, and has failed. The API of dedicated servers can need 180.";
    };
  };

  unitOf = address: route: {
    description = "Routing of the floating address ${address} to this host";
    environment = config.networking.proxy.envVars // {
      BLIXARD_ADDRESS = address;
    };
    # Only the holder may run it.
    restartIfChanged = false;
    startLimitIntervalSec = 0;
    # The status of the cluster reports a failure, which must not fail a switch.
    unitConfig.CollectMode = "inactive-or-failed";
    serviceConfig = import ../lib/confined.nix // {
      Type = "oneshot";
      ExecStart = "${route.program}";
      LoadCredential = lib.mapAttrsToList (name: path: "${name}:${path}") route.credentials;
      TimeoutStartSec = route.timeoutSeconds;
      TimeoutStopSec = "2s";
      DynamicUser = true;
      CapabilityBoundingSet = "";
      PrivateDevices = true;
      SystemCallFilter = [ "@system-service" ];
    };
  };
in
{
  options.services.blixard.providerAddresses = mkOption {
    type = types.attrsOf (types.submodule route);
    default = { };
    example = lib.literalExpression ''{ "203.0.113.10".program = ./route.sh; }'';
    description = ''
      Floating addresses that this host can get from its provider, such as a failover IP. They need not be in a subnet of the
      host, which puts them on the link of its default route. A VM uses one in
      {option}`services.blixard.vms.<name>.service.publish`.
    '';
  };

  config = lib.optionalAttrs (options ? boot) (
    lib.mkIf cfg.enable {
      assertions = map (address: {
        assertion =
          builtins.match "((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])\\.){4}" "${address}." != null;
        message = ''
          services.blixard.providerAddresses: "${address}" is not an IPv4 address.
          Name each entry by its address, without a prefix length.
        '';
      }) (lib.attrNames cfg.providerAddresses);

      systemd.services = lib.mapAttrs' (
        address: route: lib.nameValuePair "blixard-route-${address}" (unitOf address route)
      ) cfg.providerAddresses;
    }
  );
}
