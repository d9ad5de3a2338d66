# Monitoring: the web UI, metrics and traces. All are disabled by default.
{ config, lib, ... }:
let
  inherit (lib)
    mkEnableOption
    mkIf
    mkOption
    optional
    types
    ;
  cfg = config.services.blixard;
  inherit (cfg) metrics traces web;

  # The options of one TCP port.
  listening = use: port: {
    listenAddress = mkOption {
      type = types.strMatching "[0-9a-fA-F.:]+";
      default = "::";
      description = "IP address on which the agent serves ${use}; `::` means all addresses.";
    };
    port = mkOption {
      type = types.port;
      default = port;
      description = ''
        TCP port for ${use}, 1024 or higher. If the port is in use, the agent runs without this listener, and
        {command}`blixard doctor` reports it.
      '';
    };
    openFirewall = mkOption {
      type = types.bool;
      default = false;
      description = "Whether to open the port for ${use} in this host's firewall.";
    };
  };
  listen =
    { listenAddress, port, ... }:
    "${
      if lib.hasInfix ":" listenAddress then "[${listenAddress}]" else listenAddress
    }:${toString port}";
  enabled = lib.filterAttrs (_: port: port.enable) { inherit metrics web; };

  acme =
    if web.useACMEHost == null then null else config.security.acme.certs.${web.useACMEHost} or null;
  file = given: name: if acme == null then given else "${acme.directory}/${name}";

  refuse = wrong: text: {
    assertion = !wrong;
    message = "services.blixard on ${config.networking.hostName}: ${text}";
  };
in
{
  options.services.blixard = {
    web = listening "the web UI and the API" 7421 // {
      enable = mkEnableOption "the web UI and remote access with {command}`blixard --host`, over TLS, for users created with {command}`blixard user add`";
      certificateFile = mkOption {
        type = types.nullOr types.path;
        default = null;
        example = "/run/secrets/blixard-web.crt";
        description = ''
          Path to the web UI's TLS certificate and chain, in PEM format. A renewed certificate is reloaded within
          seconds. If null, the host's cluster certificate is used, and browsers show a warning.
        '';
      };
      keyFile = mkOption {
        type = types.nullOr types.path;
        default = null;
        example = "/run/secrets/blixard-web.key";
        description = ''
          Path to the private key for {option}`services.blixard.web.certificateFile`, outside the Nix store. The file
          must be owned by root, or the agent cannot read it.
        '';
      };
      useACMEHost = mkOption {
        type = types.nullOr types.str;
        default = null;
        example = "alpha.example.org";
        description = ''
          Name of a certificate in `security.acme.certs` to use instead of
          {option}`services.blixard.web.certificateFile`. The agent is added to the certificate's group.
        '';
      };
    };

    metrics = listening "metrics" 7422 // {
      enable = mkEnableOption "`/metrics` for Prometheus and `/health`, over plain HTTP without authentication";
    };

    traces.endpoint = mkOption {
      type = types.nullOr (types.strMatching "http://[^/]+:[0-9]+/?");
      default = null;
      example = "http://127.0.0.1:4317";
      description = ''
        OpenTelemetry collector to which the agent and the CLI send traces, using OTLP over gRPC without TLS. Spans are
        dropped while it is unreachable. If null, tracing is disabled.
      '';
    };
  };

  config = mkIf cfg.enable {
    assertions = [
      (refuse ((web.certificateFile == null) != (web.keyFile == null)) ''
        only one of web.certificateFile and web.keyFile is set.
        Set both services.blixard.web.certificateFile and keyFile, or neither.
      '')
      (refuse (web.useACMEHost != null && (acme == null || web.certificateFile != null)) ''
        web.useACMEHost names no certificate in security.acme.certs, or web.certificateFile is also set.
        Declare security.acme.certs."${toString web.useACMEHost}", and remove services.blixard.web.certificateFile.
      '')
      (refuse (builtins.isPath web.keyFile || lib.hasPrefix builtins.storeDir (toString web.keyFile)) ''
        web.keyFile is in the Nix store, or would be copied there. The store is world-readable.
        Use the path of a file outside the store, written as a string, for example "/run/secrets/blixard-web.key".
      '')
    ]
    ++ lib.mapAttrsToList (
      name: of:
      refuse (of.port < 1024) ''
        the agent has no capabilities, so it cannot listen on port ${toString of.port}.
        Set services.blixard.${name}.port to 1024 or higher.
      ''
    ) enabled;

    services.blixard.settings = {
      web = mkIf web.enable (
        lib.filterAttrs (_: value: value != null) {
          listen = listen web;
          certificate_file = file web.certificateFile "fullchain.pem";
          key_file = file web.keyFile "key.pem";
        }
      );
      metrics = mkIf metrics.enable { listen = listen metrics; };
      traces = mkIf (traces.endpoint != null) { inherit (traces) endpoint; };
    };

    # Not loaded as a credential: a missing file would prevent the agent from starting, and this host's VMs would be
    # fenced.
    systemd.services.blixard.serviceConfig.SupplementaryGroups = optional (acme != null) acme.group;

    environment.variables = mkIf (traces.endpoint != null) { BLIXARD_TRACES = traces.endpoint; };

    networking.firewall.allowedTCPPorts = lib.concatMap (of: optional of.openFirewall of.port) (
      lib.attrValues enabled
    );
  };
}
