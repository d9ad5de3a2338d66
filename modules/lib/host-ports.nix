# The TCP ports on which Blixard and OpenSSH listen on a host, by the reason why nothing else can use them.
{ lib }:
config:
let
  inherit (config.services.blixard) settings;
  inherit (config.services) openssh;
  portOf = listen: lib.toInt (lib.last (lib.splitString ":" listen));
in
{
  "the agent listens on it" = map portOf (
    lib.remove null (
      map (table: settings.${table}.listen or null) [
        "node"
        "web"
        "metrics"
      ]
    )
  );
  "the relay listens on it" = [ settings.relay.port ];
  "OpenSSH listens on it" = lib.optionals (config.services ? openssh && openssh.enable) openssh.ports;
}
