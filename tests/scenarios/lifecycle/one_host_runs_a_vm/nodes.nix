{ cluster }:
cluster {
  # As by default.
  hosts.alpha.services.blixard = {
    settings.node.listen = "[::]:7420";
    tasks.tick = import ../../../lib/tick.nix;
  };
  vms.web = { };
}
