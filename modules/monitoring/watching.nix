# The ways by which people and their programs watch a host: the page, metrics and traces. All are off by default.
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
      description = "IP address on which the agent serves ${use}; `::` is every address of the host.";
    };
    port = mkOption {
      type = types.port;
      default = port;
      description = ''
        TCP port for ${use}, from 1024 on. While it is taken, the agent runs on without it, and
        {command}`blixard doctor` says so.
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
    web = listening "the page and the API" 7421 // {
      enable = mkEnableOption "the page and {command}`blixard --host` on the network, with TLS, for the users of {command}`blixard user add`";
      certificateFile = mkOption {
        type = types.nullOr types.path;
        default = null;
        example = "/run/secrets/blixard-web.crt";
        description = ''
          Path of a file with the certificate that browsers are shown, and its chain, as PEM. A renewed one is used
          within seconds. With null they are shown the host's certificate of the cluster, and warn about it.
        '';
      };
      keyFile = mkOption {
        type = types.nullOr types.path;
        default = null;
        example = "/run/secrets/blixard-web.key";
        description = ''
          Path of a file with the key of {option}`services.blixard.web.certificateFile`, outside the Nix store. It has
          to belong to root, or the agent can't read it.
        '';
      };
      useACMEHost = mkOption {
        type = types.nullOr types.str;
        default = null;
        example = "alpha.example.org";
        description = ''
          Name of a certificate of `security.acme.certs` that browsers are shown, instead of
          {option}`services.blixard.web.certificateFile`. The agent joins its group.
        '';
      };
    };

    metrics = listening "metrics" 7422 // {
      enable = mkEnableOption "`/metrics` for Prometheus and `/health`, by plain HTTP and without a password";
    };

    traces.endpoint = mkOption {
      type = types.nullOr (types.strMatching "http://[^/]+:[0-9]+/?");
      default = null;
      example = "http://127.0.0.1:4317";
      description = ''
        Collector of OpenTelemetry to which the agent and the command line send traces, by OTLP over gRPC without TLS.
        While it is away, spans are dropped. With null nothing is traced.
      '';
    };
  };

  config = mkIf cfg.enable {
    assertions = [
      (refuse ((web.certificateFile == null) != (web.keyFile == null)) ''
        the page has only one of a certificate and its key.
        Set both of services.blixard.web.certificateFile and keyFile, or neither.
      '')
      (refuse (web.useACMEHost != null && (acme == null || web.certificateFile != null)) ''
        web.useACMEHost names no certificate of security.acme.certs, or web.certificateFile is set, too.
        Declare security.acme.certs."${toString web.useACMEHost}", and leave services.blixard.web.certificateFile out.
      '')
      (refuse (builtins.isPath web.keyFile || lib.hasPrefix builtins.storeDir (toString web.keyFile)) ''
        web.keyFile is in the Nix store, which everybody on the host can read, or would be copied there.
        Give the path of a file outside of it as a string, for example "/run/secrets/blixard-web.key".
      '')
    ]
    ++ lib.mapAttrsToList (
      name: of:
      refuse (of.port < 1024) ''
        the agent has no capabilities, so it can't listen on port ${toString of.port}.
        Set services.blixard.${name}.port to 1024 or more.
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

    # Not a credential: without its file the agent wouldn't start, and the fence would stop this host's VMs.
    systemd.services.blixard.serviceConfig.SupplementaryGroups = optional (acme != null) acme.group;

    environment.variables = mkIf (traces.endpoint != null) { BLIXARD_TRACES = traces.endpoint; };

    networking.firewall.allowedTCPPorts = lib.concatMap (of: optional of.openFirewall of.port) (
      lib.attrValues enabled
    );
  };
}
