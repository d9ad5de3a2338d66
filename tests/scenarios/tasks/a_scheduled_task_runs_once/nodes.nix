{ cluster }:
let
  host.services.blixard.tasks.tick = import ../../../lib/tick.nix;
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
}
