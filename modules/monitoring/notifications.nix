# Notifications about problems, and the heartbeat.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib) mkIf mkOption types;
  cfg = config.services.blixard.notifications;
  proxy = import ../lib/proxy.nix { inherit config lib; };

  endpointOptions = {
    url = mkOption {
      type = types.nullOr (types.strMatching "https?://[^[:space:]]+");
      default = null;
      description = "The URL. It becomes world-readable in the Nix store, so use `urlFile` if it contains a secret.";
    };
    urlFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = "/run/secrets/notification-url";
      description = "File with the URL. It must be owned by root, and be outside the Nix store and home directories.";
    };
    tokenFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = "/run/secrets/notification-token";
      description = "File with a bearer token for the `Authorization` header. The rules for `urlFile` apply.";
    };
  };

  targetOptions = endpointOptions // {
    type = mkOption {
      type = types.enum [
        "webhook"
        "ntfy"
        "command"
      ];
      description = ''
        How a message is delivered. "webhook" posts it as JSON, "ntfy" publishes it to the URL of a topic, and
        "command" passes it to a program.
      '';
    };
    method = mkOption {
      type = types.nullOr (
        types.enum [
          "POST"
          "PUT"
          "PATCH"
        ]
      );
      default = null;
      description = "HTTP method of a webhook. If null, it is POST.";
    };
    headers = mkOption {
      type = types.attrsOf types.str;
      default = { };
      example = {
        X-Gotify-Key = "{{token}}";
      };
      description = ''
        Additional HTTP headers of a webhook. They are world-readable, so write `{{token}}` for a secret. It stands for
        the content of `tokenFile`, which is then not sent as a bearer token.
      '';
    };
    body = mkOption {
      inherit (pkgs.formats.json { }) type;
      default = null;
      example = {
        message = "{{title}}: {{text:1800}}";
      };
      description = ''
        Template for the JSON body of a webhook, as an attribute set or a list. Placeholders in its strings, such as
        `{{title}}`, `{{text}}` and `{{url}}`, are replaced. If null, the body has all fields of the message.
      '';
    };
    command = mkOption {
      type = types.listOf types.str;
      default = [ ];
      example = [
        "/run/wrappers/bin/sendmail"
        "-i"
        "root"
      ];
      description = ''
        Absolute path of the program, and its arguments. It reads the message as an email from standard input, and
        must exit with status 0 within 15 seconds. It runs in a unit of its own, outside the agent's sandbox,
        with the host's programs in its `PATH`.
      '';
    };
    user = mkOption {
      type = types.str;
      default = "root";
      description = "User that runs the command.";
    };
  };

  # The agent's sandbox would break mail programs, which rely on setgid helpers and on their spool directories.
  inOwnUnit =
    target:
    [
      "systemd-run"
      "--quiet"
      "--pipe"
      "--wait"
      "--collect"
      "--description=Blixard notification"
      "--uid=${target.user}"
      "--property=RuntimeMaxSec=15"
      "--property=TimeoutStopSec=2"
      "--property=KillMode=process"
      # A transient unit would otherwise find only systemd's programs.
      "--setenv=PATH=/run/wrappers/bin:/run/current-system/sw/bin"
    ]
    ++ map (name: "--setenv=${name}") (lib.attrNames proxy)
    ++ map (name: "--setenv=BLIXARD_${name}") [
      "ID"
      "STATUS"
      "CODE"
      "TITLE"
      "JSON"
    ]
    ++ [ "--" ]
    # systemd would otherwise put these variables, with the text of guests, into the arguments.
    ++ map (lib.replaceStrings [ "$" ] [ "$$" ]) target.command;

  endpoint =
    options:
    lib.filterAttrs (_: value: value != null) {
      inherit (options) url;
      url_file = lib.mapNullable toString options.urlFile;
      token_file = lib.mapNullable toString options.tokenFile;
    };

  request =
    target:
    lib.filterAttrs (_: value: value != null && value != { }) {
      inherit (target) method headers;
      # TOML cannot express every JSON value.
      body = lib.mapNullable builtins.toJSON target.body;
    };

  hasHeartbeat = endpoint cfg.heartbeat != { };
  isCommand = target: target.type == "command";

  refuse = name: isWrong: message: {
    assertion = !isWrong;
    message = "services.blixard.notifications.${name} on ${config.networking.hostName}: ${message}";
  };

  isInStore = file: builtins.isPath file || lib.hasPrefix builtins.storeDir (toString file);

  endpointAssertions = name: options: [
    (refuse name (
      (options.url == null) == (options.urlFile == null)
    ) "set exactly one of url and urlFile.")
    (refuse name (isInStore options.urlFile || isInStore options.tokenFile) ''
      urlFile or tokenFile is in the Nix store, or would be copied there. The store is world-readable.
      Use the path of a file outside the store, written as a string, for example "/run/secrets/notification-url".
    '')
  ];

  requestAssertions = name: target: [
    (refuse name (
      target.type != "webhook" && request target != { }
    ) "only a webhook has a method, headers or a body.")
    (refuse name (lib.isString target.body) "write body as an attribute set, not as a string of JSON.")
  ];

  targetAssertions =
    name: target:
    if isCommand target then
      [
        (refuse name (
          target.command == [ ] || !lib.hasPrefix "/" (lib.head target.command)
        ) "command must start with the absolute path of a program.")
        (refuse name (endpoint target != { }) "a command has no url, urlFile or tokenFile.")
      ]
    else
      endpointAssertions name target
      ++ [ (refuse name (target.command != [ ]) ''only the type "command" has a command.'') ];
in
{
  options.services.blixard.notifications = {
    targets = mkOption {
      type = types.attrsOf (types.submodule { options = targetOptions; });
      default = { };
      example = {
        phone = {
          type = "ntfy";
          urlFile = "/run/secrets/ntfy-url";
        };
      };
      description = ''
        Where problems and their resolutions are reported. Set the same targets on every host: the leader reports
        the cluster's problems, and each host reports its own loss of the quorum.
      '';
    };
    heartbeat = endpointOptions // {
      intervalSeconds = mkOption {
        type = types.ints.between 1 86400;
        default = 60;
        description = ''
          Interval at which the leader requests the heartbeat URL while it has a quorum. The service behind that URL
          should raise an alarm when the requests stop.
        '';
      };
    };
    webUrl = mkOption {
      type = types.nullOr (types.strMatching "https?://[^[:space:]#?@]+");
      default = null;
      example = "https://blixard.example.org";
      description = ''
        Address at which recipients reach the web UI. Each message then links to the page of its subject. The host that
        delivers a message uses its own value, so if each host names itself, links avoid a host that is down.
      '';
    };
    delaySeconds = mkOption {
      type = types.ints.between 0 86400;
      default = 30;
      description = "How long a problem must last before it is reported, and be absent before it counts as resolved.";
    };
    transitionSeconds = mkOption {
      type = types.ints.between 0 86400;
      default = 600;
      description = ''
        How long a VM may take to start, or a host to reboot, before that is reported. It applies to all problems
        that normal operations cause for a while.
      '';
    };
  };

  config = mkIf (config.services.blixard.enable && (cfg.targets != { } || hasHeartbeat)) {
    assertions =
      lib.concatLists (lib.mapAttrsToList (name: targetAssertions "targets.${name}") cfg.targets)
      ++ lib.concatLists (lib.mapAttrsToList (name: requestAssertions "targets.${name}") cfg.targets)
      ++ lib.optionals hasHeartbeat (endpointAssertions "heartbeat" cfg.heartbeat);

    services.blixard.settings.notifications = {
      targets = lib.mapAttrs (_: target: {
        ${target.type} = if isCommand target then inOwnUnit target else endpoint target // request target;
      }) cfg.targets;
      heartbeat = mkIf hasHeartbeat (endpoint cfg.heartbeat);
      heartbeat_interval_seconds = cfg.heartbeat.intervalSeconds;
      web_url = mkIf (cfg.webUrl != null) cfg.webUrl;
      delay_seconds = cfg.delaySeconds;
      transition_seconds = cfg.transitionSeconds;
    };
  };
}
