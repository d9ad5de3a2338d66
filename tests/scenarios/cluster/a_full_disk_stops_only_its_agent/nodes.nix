# `web` runs on alpha, whose disk fills up, and `db` does not. Failover is manual: `web` keeps running without alpha's agent.
{ cluster }:
let
  disk = size: { services.blixard.settings.node.labels.disk = size; };
in
cluster {
  hosts = {
    alpha = {
      imports = [ (disk "small") ];
      # The small disk is a tmpfs.
      services.blixard.settings.node.allow_volatile_data = true;
    };
    beta = disk "large";
    gamma = disk "large";
  };
  vms = {
    db.requires.disk = "large";
    web = {
      failover = "manual";
      requires.disk = "small";
    };
  };
}
